//! PEM encoding. Decoding is done by `rustls-pki-types`.

/// Number of characters per PEM line.
const LINE_LEN: usize = 64;

/// Appends `der` as one PEM section named `label`.
pub(super) fn encode_into(out: &mut String, label: &str, der: &[u8]) {
    out.reserve(encoded_len(label, der.len()));
    for part in ["-----BEGIN ", label, "-----\n"] {
        out.push_str(part);
    }
    for line in der.chunks(LINE_LEN / 4 * 3) {
        data_encoding::BASE64.encode_append(line, out);
        out.push('\n');
    }
    for part in ["-----END ", label, "-----\n"] {
        out.push_str(part);
    }
}

/// Returns an upper bound for the number of bytes that [`encode_into`] appends.
pub(super) fn encoded_len(label: &str, der_len: usize) -> usize {
    let body = der_len.div_ceil(3) * 4;
    body + body.div_ceil(LINE_LEN) + 2 * label.len() + 32
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use rustls_pki_types::CertificateDer;
    use rustls_pki_types::pem::PemObject;

    #[test]
    fn short_inputs_are_padded_per_rfc_4648() {
        for (der, text) in [
            (&b"f"[..], "Zg=="),
            (b"fo", "Zm8="),
            (b"foo", "Zm9v"),
            (b"foob", "Zm9vYg=="),
        ] {
            let mut out = String::new();
            encode_into(&mut out, "X", der);
            assert_eq!(out, format!("-----BEGIN X-----\n{text}\n-----END X-----\n"));
        }
    }

    proptest! {
        #[test]
        fn encoded_sections_round_trip(der in prop::collection::vec(any::<u8>(), 1..400)) {
            let mut out = String::new();
            encode_into(&mut out, "CERTIFICATE", &der);
            prop_assert!(out.len() <= encoded_len("CERTIFICATE", der.len()));
            let read = CertificateDer::from_pem_slice(out.as_bytes()).unwrap();
            prop_assert_eq!(read.as_ref(), &der[..]);
        }
    }
}
