//! CEL expressions for the routes of the weida gateway.
