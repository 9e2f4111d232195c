//! Verifies the ECDSA signatures that `ring` lacks: those with SHA-512, and those by P-521 keys.
//!
//! Company CAs use both. The arithmetic comes from the RustCrypto crates, and sees no secret.

use std::sync::LazyLock;

use p256::ecdsa::signature::hazmat::PrehashVerifier as _;
use rustls::SignatureScheme;
use rustls::crypto::{WebPkiSupportedAlgorithms, ring};
use rustls_pki_types::{
    AlgorithmIdentifier, InvalidSignature, SignatureVerificationAlgorithm, alg_id,
};
use sha2::{Digest as _, Sha256, Sha384, Sha512};

/// The algorithms of `ring` and of this module.
pub(super) static ALGORITHMS: LazyLock<WebPkiSupportedAlgorithms> = LazyLock::new(|| {
    #[expect(deprecated, reason = "ring is the only provider of this workspace")]
    let ring = ring::default_provider().signature_verification_algorithms;
    // TLS 1.3 uses only the first algorithm of a scheme. In TLS 1.2, a scheme fixes only the hash.
    let sha512 = (SignatureScheme::ECDSA_NISTP521_SHA512, &ADDED[..3]);
    WebPkiSupportedAlgorithms {
        all: [ring.all, &ADDED].concat().leak(),
        mapping: [ring.mapping, &[sha512]].concat().leak(),
    }
});

static ADDED: [&dyn SignatureVerificationAlgorithm; 5] = [
    &Ecdsa(Curve::P521, Hash::Sha512),
    &Ecdsa(Curve::P384, Hash::Sha512),
    &Ecdsa(Curve::P256, Hash::Sha512),
    &Ecdsa(Curve::P521, Hash::Sha384),
    &Ecdsa(Curve::P521, Hash::Sha256),
];

#[derive(Debug)]
enum Curve {
    P256,
    P384,
    P521,
}

#[derive(Debug)]
enum Hash {
    Sha256,
    Sha384,
    Sha512,
}

#[derive(Debug)]
struct Ecdsa(Curve, Hash);

impl SignatureVerificationAlgorithm for Ecdsa {
    fn verify_signature(
        &self,
        public_key: &[u8],
        message: &[u8],
        signature: &[u8],
    ) -> Result<(), InvalidSignature> {
        let hash = match self.1 {
            Hash::Sha256 => Sha256::digest(message).to_vec(),
            Hash::Sha384 => Sha384::digest(message).to_vec(),
            Hash::Sha512 => Sha512::digest(message).to_vec(),
        };
        macro_rules! verify {
            ($curve:ident, $hash:expr) => {
                $curve::ecdsa::VerifyingKey::from_sec1_bytes(public_key).and_then(|key| {
                    key.verify_prehash(&$hash, &$curve::ecdsa::Signature::from_der(signature)?)
                })
            };
        }
        let result = match self.0 {
            Curve::P256 => verify!(p256, hash),
            Curve::P384 => verify!(p384, hash),
            // The crate refuses a hash as short as SHA-256. Leading zeros keep its value.
            Curve::P521 => verify!(p521, [&[0; 64][hash.len()..], &hash].concat()),
        };
        result.map_err(|_| InvalidSignature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        match self.0 {
            Curve::P256 => alg_id::ECDSA_P256,
            Curve::P384 => alg_id::ECDSA_P384,
            Curve::P521 => alg_id::ECDSA_P521,
        }
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        match self.1 {
            Hash::Sha256 => alg_id::ECDSA_SHA256,
            Hash::Sha384 => alg_id::ECDSA_SHA384,
            Hash::Sha512 => alg_id::ECDSA_SHA512,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use rustls::RootCertStore;
    use rustls::client::WebPkiServerVerifier;
    use rustls::client::danger::ServerCertVerifier as _;
    use rustls_pki_types::UnixTime;

    use crate::tls::{provider, read_certificates};

    /// Each file is from OpenSSL, and has a certificate for `localhost` and then its CA.
    #[test]
    fn certificates_are_accepted_only_with_their_signature() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/ecdsa");
        for name in "p256-sha512 p384-sha512 p521-sha256 p521-sha384 p521-sha512".split(' ') {
            let chain = read_certificates(&folder.join(format!("{name}.pem"))).unwrap();
            let mut roots = RootCertStore::empty();
            roots.add(chain[1].clone()).unwrap();
            let verifier = WebPkiServerVerifier::builder_with_provider(roots.into(), provider());
            let verifier = verifier.build().unwrap();
            let host = "localhost".try_into().unwrap();
            let verify = |der: &[u8]| {
                verifier.verify_server_cert(&der.into(), &[], &host, &[], UnixTime::now())
            };
            verify(&chain[0]).expect(name);
            let mut forged = chain[0].to_vec();
            *forged.last_mut().unwrap() ^= 1;
            verify(&forged).expect_err(name);
        }
    }
}
