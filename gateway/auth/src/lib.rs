//! Password files, JSON Web Tokens and HTTP callouts for the listeners of the weida gateway.
