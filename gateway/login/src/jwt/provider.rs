//! The signature algorithms of `jsonwebtoken`, implemented with `aws-lc-rs`.

use aws_lc_rs::hmac;
use aws_lc_rs::signature::{self, RsaPublicKeyComponents, UnparsedPublicKey};
use jsonwebtoken::crypto::{CryptoProvider, JwtVerifier, KeyUtils};
use jsonwebtoken::errors::ErrorKind;
use jsonwebtoken::signature::{Error, Verifier};
use jsonwebtoken::{Algorithm, DecodingKey, DecodingKeyKind};

static PROVIDER: CryptoProvider = CryptoProvider {
    signer_factory: |_, _| Err(ErrorKind::UnsupportedAlgorithm.into()),
    verifier_factory: |algorithm, key| {
        if algorithm.family() == key.family() {
            Ok(Box::new(KeyVerifier(*algorithm, key.clone())))
        } else {
            // Otherwise a public key could be used as an HMAC secret (RFC 8725 §2.1).
            Err(ErrorKind::InvalidAlgorithm.into())
        }
    },
    key_utils: KeyUtils::new_unimplemented(),
};

/// Makes this the process's provider, unless it has one.
pub(super) fn install() {
    let _: Result<(), _> = PROVIDER.install_default();
}

struct KeyVerifier(Algorithm, DecodingKey);

impl JwtVerifier for KeyVerifier {
    fn algorithm(&self) -> Algorithm {
        self.0
    }
}

impl Verifier<Vec<u8>> for KeyVerifier {
    fn verify(&self, message: &[u8], tag: &Vec<u8>) -> Result<(), Error> {
        let bytes = self.1.try_get_as_bytes().unwrap_or_default();
        let mac = |algorithm| hmac::verify(&hmac::Key::new(algorithm, bytes), message, tag);
        let public = |algorithm: &'static dyn signature::VerificationAlgorithm| {
            UnparsedPublicKey::new(algorithm, bytes).verify(message, tag)
        };
        let rsa = |algorithm: &'static signature::RsaParameters| match self.1.kind() {
            DecodingKeyKind::SecretOrDer(_) => public(algorithm),
            DecodingKeyKind::RsaModulusExponent { n, e } => {
                // Some issuers publish the modulus with a sign byte.
                let n = n.strip_prefix(&[0]).unwrap_or(n);
                let e = &e[..];
                RsaPublicKeyComponents { n, e }.verify(algorithm, message, tag)
            }
        };
        let result = match self.0 {
            Algorithm::HS256 => mac(hmac::HMAC_SHA256),
            Algorithm::HS384 => mac(hmac::HMAC_SHA384),
            Algorithm::HS512 => mac(hmac::HMAC_SHA512),
            Algorithm::ES256 => public(&signature::ECDSA_P256_SHA256_FIXED),
            Algorithm::ES384 => public(&signature::ECDSA_P384_SHA384_FIXED),
            Algorithm::EdDSA => public(&signature::ED25519),
            Algorithm::RS256 => rsa(&signature::RSA_PKCS1_2048_8192_SHA256),
            Algorithm::RS384 => rsa(&signature::RSA_PKCS1_2048_8192_SHA384),
            Algorithm::RS512 => rsa(&signature::RSA_PKCS1_2048_8192_SHA512),
            Algorithm::PS256 => rsa(&signature::RSA_PSS_2048_8192_SHA256),
            Algorithm::PS384 => rsa(&signature::RSA_PSS_2048_8192_SHA384),
            Algorithm::PS512 => rsa(&signature::RSA_PSS_2048_8192_SHA512),
            _ => return Err(Error::new()),
        };
        result.map_err(|_| Error::new())
    }
}
