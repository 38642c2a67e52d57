//! Reads a certificate's expiry time, which rustls doesn't expose.

use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReaderSeq, Tag};

/// The field `notAfter` (RFC 5280, section 4.1.2.5); `None` if this isn't a certificate.
pub fn expiry(certificate: &CertificateDer<'_>) -> Option<SystemTime> {
    yasna::parse_der(certificate, |reader| {
        reader.read_sequence(|certificate| {
            let expiry = certificate.next().read_sequence(|fields| {
                fields.read_optional(|version| version.read_tagged(Tag::context(0), |version| version.read_u8()))?;
                for _serial_algorithm_issuer in 0..3 {
                    fields.next().read_der()?;
                }
                let expiry = fields.next().read_sequence(validity)?;
                skip(fields)?;
                Ok(expiry)
            })?;
            skip(certificate)?;
            Ok(expiry)
        })
    })
    .ok()
}

fn validity(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<SystemTime> {
    fields.next().read_der()?;
    let expiry = fields.next();
    // Dates from 2050 on are encoded as GeneralizedTime.
    Ok(match expiry.lookahead_tag()? {
        TAG_UTCTIME => (*expiry.read_utctime()?.datetime()).into(),
        _ => (*expiry.read_generalized_time()?.datetime()).into(),
    })
}

fn skip(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<()> {
    while fields.read_optional(|field| field.read_der())?.is_some() {}
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::ca::CertificateAuthority;

    #[test]
    fn utc_time_and_generalized_time_are_parsed() {
        let ca = CertificateAuthority::create("c").unwrap();
        for year in [2030, 2070] {
            let time = SystemTime::UNIX_EPOCH + Duration::from_hours(24 * 365 * (year - 1970));
            let key = crate::ca::NodeKey::generate().unwrap();
            let certificate = ca.certify_until("a", &key.public(), time).unwrap();
            assert_eq!(expiry(&certificate), Some(time));
            for end in 0..certificate.len() {
                assert_eq!(expiry(&certificate[..end].into()), None);
            }
        }
    }
}
