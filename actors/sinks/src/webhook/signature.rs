//! The symmetric signatures of Standard Webhooks.

use base64::{
    Engine as _, alphabet,
    engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig},
};
use hmac::{Hmac, KeyInit as _, Mac as _};
use sha2::Sha256;

const KEY_BYTES_MIN: usize = 24;
const KEY_BYTES_MAX: usize = 64;

/// Writes padding, but also reads secrets without it.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_padding_mode(DecodePaddingMode::Indifferent),
);

pub(super) struct Key(Hmac<Sha256>);

impl Key {
    /// Parses `whsec_` followed by base64. The error quotes no part of the secret.
    pub(super) fn parse(secret: &str) -> Result<Self, String> {
        let encoded = secret.strip_prefix("whsec_");
        let encoded = encoded.ok_or("the secret does not start with whsec_")?;
        let Ok(bytes) = BASE64.decode(encoded) else {
            return Err("the text after whsec_ is not base64 on one line".to_owned());
        };
        match Hmac::new_from_slice(&bytes) {
            Ok(mac) if (KEY_BYTES_MIN..=KEY_BYTES_MAX).contains(&bytes.len()) => Ok(Self(mac)),
            Ok(_) | Err(_) => Err(format!(
                "the secret has {} bytes after decoding, but needs {KEY_BYTES_MIN} to {KEY_BYTES_MAX}",
                bytes.len()
            )),
        }
    }

    /// Returns one entry of the header `webhook-signature`.
    pub(super) fn sign(&self, id: &str, timestamp: &str, body: &str) -> String {
        let mut mac = self.0.clone();
        for part in [id, ".", timestamp, ".", body] {
            mac.update(part.as_bytes());
        }
        format!("v1,{}", BASE64.encode(mac.finalize().into_bytes()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_reference_vector_of_standard_webhooks_matches() {
        let key = Key::parse("whsec_MfKQ9r8GKYqrTwjUPD8ILPZIo2LaLaSw").unwrap();
        let body = r#"{"test": 2432232314}"#;
        assert_eq!(
            key.sign("msg_p5jXN8AQM9LWM0D4loKWxJek", "1614265330", body),
            "v1,g0hM9SsE+OTPJTGt/tmIKtSyZlE3uFJELVlNIOLJ1OE="
        );
    }

    #[test]
    fn a_key_has_24_to_64_bytes_with_or_without_padding() {
        for (length, is_valid) in [(23, false), (24, true), (64, true), (65, false)] {
            let secret = format!("whsec_{}", BASE64.encode(vec![7; length]));
            assert_eq!(Key::parse(&secret).is_ok(), is_valid);
            assert_eq!(Key::parse(secret.trim_end_matches('=')).is_ok(), is_valid);
        }
    }
}
