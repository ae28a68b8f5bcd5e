//! Matches a host name with a certificate's common name, which libpq supports and webpki does not.

use rustls::pki_types::ServerName;
use x509_parser::certificate::X509Certificate;

/// Returns whether the certificate's common name matches the server. As in libpq, the common name
/// is used only if the certificate has no subject alternative names.
pub(super) fn common_name_matches(
    certificate: &X509Certificate<'_>,
    server: &ServerName<'_>,
) -> bool {
    let names = certificate.subject_alternative_name();
    if !matches!(names, Ok(None)) {
        return false;
    }
    let mut names = certificate.subject().iter_common_name();
    let name = names.next().and_then(|name| name.as_str().ok());
    name.is_some_and(|name| {
        if let ServerName::DnsName(server) = server {
            host_name_matches(name, server.as_ref())
        } else {
            name == server.to_str()
        }
    })
}

/// Compares host names as libpq does: a leading `*.` matches exactly one label.
fn host_name_matches(name: &str, server: &str) -> bool {
    let label = name.strip_prefix("*.").zip(server.split_once('.'));
    let is_under = label.is_some_and(|(domain, (first, rest))| {
        !first.is_empty() && domain.eq_ignore_ascii_case(rest)
    });
    is_under || name.eq_ignore_ascii_case(server)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wildcard_matches_exactly_one_label() {
        for (name, server, expected) in [
            ("db.example.com", "DB.example.com", true),
            ("*.example.com", "db.example.com", true),
            ("*.example.com", "a.db.example.com", false),
            ("*.example.com", "example.com", false),
            ("db", "db.example.com", false),
        ] {
            assert_eq!(
                host_name_matches(name, server),
                expected,
                "{name} for {server}"
            );
        }
    }
}
