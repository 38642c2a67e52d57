//! Reads a certificate's validity period, which rustls doesn't expose.

use std::ops::Range;
use std::time::SystemTime;

use rustls::pki_types::CertificateDer;
use yasna::tags::TAG_UTCTIME;
use yasna::{ASN1Result, BERReaderSeq, Tag};

/// The fields `notBefore` and `notAfter` (RFC 5280, section 4.1.2.5); `None` if this isn't a certificate.
pub fn validity(certificate: &CertificateDer<'_>) -> Option<Range<SystemTime>> {
    yasna::parse_der(certificate, |reader| {
        reader.read_sequence(|certificate| {
            let validity = certificate.next().read_sequence(|fields| {
                fields.read_optional(|version| version.read_tagged(Tag::context(0), |version| version.read_u8()))?;
                for _serial_algorithm_issuer in 0..3 {
                    fields.next().read_der()?;
                }
                let validity = fields.next().read_sequence(|times| Ok(time(times)?..time(times)?))?;
                skip(fields)?;
                Ok(validity)
            })?;
            skip(certificate)?;
            Ok(validity)
        })
    })
    .ok()
}

fn time(fields: &mut BERReaderSeq<'_, '_>) -> ASN1Result<SystemTime> {
    let time = fields.next();
    // Dates from 2050 on are encoded as GeneralizedTime.
    Ok(match time.lookahead_tag()? {
        TAG_UTCTIME => (*time.read_utctime()?.datetime()).into(),
        _ => (*time.read_generalized_time()?.datetime()).into(),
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
            assert_eq!(validity(&certificate).map(|validity| validity.end), Some(time));
            for end in 0..certificate.len() {
                assert_eq!(validity(&certificate[..end].into()), None);
            }
        }
    }
}
