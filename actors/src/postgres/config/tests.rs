//! Tests for connection string parsing and password redaction.

use std::{path::PathBuf, time::Duration};

use proptest::prelude::*;

use super::*;

fn tcp(host: &str, port: u16) -> Host {
    let host = host.to_owned();
    Host::Tcp { host, port }
}

fn password(config: &Config) -> Option<&str> {
    config.password.as_ref().map(Secret::expose)
}

#[test]
fn a_full_url_is_read() {
    let config = Config::parse(
        "postgresql://us%40er:p%3Ass@db1:5433,[::1]:5434/shop%20a?sslmode=verify-full\
         &sslrootcert=/etc/ca.pem&connect_timeout=3&application_name=me\
         &target_session_attrs=read-write",
    )
    .unwrap();
    assert_eq!(config.hosts, [tcp("db1", 5433), tcp("::1", 5434)]);
    assert_eq!((config.user(), config.database()), ("us@er", "shop a"));
    assert_eq!(password(&config), Some("p:ss"));
    assert_eq!(config.tls.mode, SslMode::VerifyFull);
    assert_eq!(config.tls.root_cert, Some(PathBuf::from("/etc/ca.pem")));
    assert_eq!(config.connect_timeout, Duration::from_secs(3));
    assert_eq!(config.application_name, "me");
    assert!(config.read_write());
}

#[test]
fn keyword_value_pairs_parse_like_the_equivalent_url() {
    for (pairs, url) in [
        (
            "host=h user=u dbname=d password='p w\\'x'",
            "postgres://u:p%20w'x@h/d",
        ),
        ("host = h,i port=1,2 user = u", "postgres://u@h:1,i:2"),
        (
            "hostaddr=10.0.0.1 user=u\n sslmode=require",
            "postgres://u@/?hostaddr=10.0.0.1&ssl=true",
        ),
        (
            "host=/run/pg port=5433 user=a\\ b",
            "postgres://a%20b@%2Frun%2Fpg:5433",
        ),
    ] {
        assert_eq!(
            Config::parse(pairs).unwrap(),
            Config::parse(url).unwrap(),
            "{pairs}"
        );
    }
}

/// Covers every parameter in the libpq 17 manual.
#[test]
fn every_documented_parameter_is_accepted_or_rejected_with_a_reason() {
    const TAKEN: &[(&str, &str)] = &[
        ("host", "h"),
        ("hostaddr", "10.0.0.1"),
        ("port", "5433"),
        ("dbname", "d"),
        ("user", "me@server"),
        ("password", "a@b"),
        ("passfile", "/etc/pgpass"),
        ("require_auth", "scram-sha-256,none"),
        ("require_auth", "!password,!md5"),
        ("channel_binding", "require"),
        ("connect_timeout", "0"),
        ("connect_timeout", "-1"),
        ("client_encoding", "auto"),
        ("options", "-c%20search_path%3Dpublic"),
        ("options", "endpoint%3Dep-cool-1234"),
        ("application_name", "me@host"),
        ("fallback_application_name", "psql"),
        ("keepalives", "0"),
        ("keepalives_idle", "20"),
        ("keepalives_interval", "20"),
        ("keepalives_count", "9"),
        ("tcp_user_timeout", "0"),
        ("replication", "database"),
        ("gssencmode", "disable"),
        ("gssencmode", "prefer"),
        ("sslmode", "allow"),
        ("sslmode", "verify-ca"),
        ("sslnegotiation", "postgres"),
        ("sslcompression", "0"),
        ("sslcertmode", "disable"),
        ("sslrootcert", "system"),
        ("sslcrl", "/etc/revoked.pem"),
        ("sslcrldir", "/etc/revoked"),
        ("sslsni", "0"),
        ("ssl_min_protocol_version", "TLSv1.1"),
        ("ssl_min_protocol_version", "TLSv1.3"),
        ("ssl_max_protocol_version", "TLSv1.2"),
        ("krbsrvname", "postgres"),
        ("gsslib", "gssapi"),
        ("gssdelegation", "1"),
        ("target_session_attrs", "prefer-standby"),
        ("load_balance_hosts", "random"),
    ];
    const REFUSED: &[(&str, &str, &str)] = &[
        ("gssencmode", "require", "use sslmode"),
        ("requirepeer", "postgres", "use TLS"),
        ("service", "shop", "only by the command-line client"),
        ("sslcertmode", "require", "pg_hba.conf"),
        ("sslcert", "/me.crt", "must be set together"),
        ("sslkey", "/me.key", "must be set together"),
        ("sslnegotiation", "direct", "needs sslmode"),
        ("ssl_max_protocol_version", "TLSv1.1", "TLSv1.2 or TLSv1.3"),
    ];
    for (name, value) in TAKEN {
        let url = format!("postgres://u@h/d?{name}={value}");
        let config = Config::parse(&url).unwrap_or_else(|error| panic!("{url}: {error}"));
        let again = Config::parse(&config.redacted()).unwrap();
        assert_eq!(again.redacted(), config.redacted(), "{url}");
    }
    for (name, value, reason) in REFUSED {
        let url = format!("postgres://u@h/d?{name}={value}");
        let error = Config::parse(&url).unwrap_err().to_string();
        assert!(error.contains(reason), "{url}: {error}");
    }
    let own = "postgres://u@h/d?sslcert=/c&sslkey=/k&sslpassword=file:/p&sslnegotiation=direct\
               &sslmode=require";
    assert!(Config::parse(own).is_ok());
}

#[test]
fn an_at_sign_in_a_parameter_does_not_change_the_host() {
    for (url, host, user, secret) in [
        (
            "postgres://u:pw@h/d?application_name=me@evil",
            "h",
            "u",
            Some("pw"),
        ),
        (
            "postgres://u:pw@h/d?application_name=me@evil:1/x",
            "h",
            "u",
            Some("pw"),
        ),
        (
            "postgres://h/d?user=me@server&password=p@w",
            "h",
            "me@server",
            Some("p@w"),
        ),
        ("postgres://h?user=me@server", "h", "me@server", None),
        ("postgres://me@server@h/d", "h", "me@server", None),
        ("postgres://u:a@b@h/d", "h", "u", Some("a@b")),
        (
            "postgres://u:p/a?s&s@h/d?sslmode=require",
            "h",
            "u",
            Some("p/a?s&s"),
        ),
        ("postgres://u:p#w@h/d", "h", "u", Some("p#w")),
    ] {
        let config = Config::parse(url).unwrap_or_else(|error| panic!("{url}: {error}"));
        assert_eq!(config.hosts, [tcp(host, 5432)], "{url}");
        assert_eq!((config.user(), password(&config)), (user, secret), "{url}");
    }
}

#[test]
fn system_root_certificates_imply_verify_full() {
    for (query, mode) in [
        ("sslrootcert=system", SslMode::VerifyFull),
        ("sslrootcert=system&sslmode=prefer", SslMode::VerifyFull),
        ("sslrootcert=system&sslmode=require", SslMode::VerifyFull),
        ("sslrootcert=system&sslmode=verify-ca", SslMode::VerifyFull),
        ("sslrootcert=/etc/ca.pem", SslMode::Prefer),
    ] {
        let config = Config::parse(&format!("postgres://u@h/d?{query}")).unwrap();
        assert_eq!(config.tls.mode, mode, "{query}");
    }
}

#[test]
fn hostaddr_overrides_host_as_the_connection_address() {
    let url = "postgres://u@a,b/d?hostaddr=10.0.0.1,10.0.0.2&port=1,2";
    let config = Config::parse(url).unwrap();
    assert_eq!(config.hosts, [tcp("10.0.0.1", 1), tcp("10.0.0.2", 2)]);
    assert_eq!(config.names, ["a", "b"]);
}

#[test]
fn slot_connections_target_a_primary_unless_a_standby_is_requested() {
    for (value, target) in [
        ("any", TargetSession::Primary),
        ("read-write", TargetSession::ReadWrite),
        ("standby", TargetSession::Standby),
        ("prefer-standby", TargetSession::PreferStandby),
    ] {
        let url = format!("postgres://u@h/d?target_session_attrs={value}");
        assert_eq!(Config::parse(&url).unwrap().on_primary().target, target);
    }
}

#[test]
fn a_redacted_url_round_trips_except_for_the_password() {
    let urls = [
        "postgres://a:secret@h/d",
        "postgres://a@h1:1,h2:2/d?sslmode=require",
        "postgres://a:secret@/d?host=/var/run/postgresql&port=5440",
        "postgres://a%2F:se%25cret@[fe80::1]/?application_name=x%26y",
        "host=a,b hostaddr=::1,10.0.0.1 user=u password=secret require_auth=!md5 options='-c a=b'",
    ];
    for url in urls {
        let mut config = Config::parse(url).unwrap();
        let redacted = config.redacted();
        assert!(!redacted.contains("secret"), "{redacted}");
        assert!(!format!("{config:?}").contains("cret\""), "{config:?}");
        let mut again = Config::parse(&redacted).unwrap();
        assert_eq!(
            config.take_password().is_some(),
            again.take_password().is_some()
        );
        assert_eq!(again, config);
    }
}

#[test]
fn the_password_is_taken_out_and_the_rest_kept() {
    for (address, rest, secret) in [
        ("postgres://u@h/db", "postgres://u@h/db", None),
        (
            "postgres://u:pw@h:5432/db",
            "postgres://u@h:5432/db",
            Some("pw"),
        ),
        (
            "postgres://u:p%40w@h1,h2/db?sslmode=require",
            "postgres://u@h1,h2/db?sslmode=require",
            Some("p@w"),
        ),
        (
            "postgres://h/db?user=u&password=pw&sslmode=disable",
            "postgres://h/db?user=u&sslmode=disable",
            Some("pw"),
        ),
        (
            "postgres://u@h/db?password=pw",
            "postgres://u@h/db",
            Some("pw"),
        ),
        (
            "host=h user=u password='p w\\'x' dbname=db",
            "postgres://u@h:5432/db",
            Some("p w'x"),
        ),
    ] {
        let (url, found) = Config::split_password(address).unwrap();
        assert_eq!(url, rest, "{address}");
        assert_eq!(found.as_ref().map(Secret::expose), secret, "{address}");
    }
    let open = Config::split_password("user=u sslcert=c sslkey=k sslpassword=geheim");
    let error = open.unwrap_err().to_string();
    assert!(
        error.contains("file:/path") && !error.contains("geheim"),
        "{error}"
    );
}

#[test]
fn a_directory_is_a_unix_socket() {
    for url in [
        "postgres://u@%2Frun%2Fpg:5433/d",
        "postgres:///d?user=u&host=/run/pg&port=5433",
    ] {
        let config = Config::parse(url).unwrap();
        let path = config.hosts.first().and_then(Host::socket_path).unwrap();
        assert_eq!(path, PathBuf::from("/run/pg/.s.PGSQL.5433"));
    }
}

#[test]
fn one_port_serves_several_hosts_and_defaults_are_those_of_libpq() {
    let config = Config::parse("postgres://u@/?host=a,b&port=7").unwrap();
    assert_eq!(config.hosts, [tcp("a", 7), tcp("b", 7)]);
    let config = Config::parse("postgres://u@").unwrap();
    assert_eq!(config.hosts, [tcp("localhost", 5432)]);
    assert_eq!(config.database, "u");
}

#[test]
fn an_invalid_address_error_gives_the_reason_without_the_password() {
    for (address, message) in [
        ("mysql://u@h", "postgres://"),
        ("mysql://u:pw=1@h", "postgres://"),
        ("shop", "postgres://"),
        ("postgres://h/d", "has no user"),
        ("postgres://u@h:0/d", "not a number from 1"),
        ("postgres://u@h:99999/d", "not a number from 1"),
        ("postgres://u:pw%ZZ@h/d", "password is not percent-encoded"),
        // Ambiguous: either a host with a port and a database, or a password.
        ("postgres://u:12/pw@h/d", "%40"),
        ("postgres://u:a@b/pw@h/d", "%40"),
        ("postgres://u:a@b?pw@h/d", "%40"),
        ("postgres://u@h/%FF", "database is not percent-encoded"),
        ("postgres://u@h/d?sslmod=x", "unknown parameter \"sslmod\""),
        ("postgres://u@h/d?sslmode=x", "sslmode cannot be \"x\""),
        ("postgres://u@h/d?connect_timeout=x", "connect_timeout"),
        ("postgres://u@/d?host=a,b,c&port=1,2", "3 hosts but 2 ports"),
        (
            "postgres://u@a,b/d?hostaddr=::1",
            "2 hosts but 1 in hostaddr",
        ),
        ("host=h user=u password=my pw", "after a name"),
        ("host=h user=u password='pw", "after a name"),
        ("host=h user=u password=my pw=1", "unknown parameter \"…\""),
    ] {
        let error = Config::parse(address).unwrap_err().to_string();
        assert!(error.contains(message), "{address}: {error}");
        assert!(!error.contains("pw"), "{error}");
    }
}

/// Generates connection string fragments, including the characters that have a special meaning.
fn piece() -> impl Strategy<Value = String> {
    "[a-z0-9@:/?&=#%,' \\\\]{0,12}"
}

proptest! {
    /// For any input, the redacted string points to the same server with the same login, and the
    /// extracted password is the one that would be sent.
    #[test]
    fn taking_the_password_out_changes_nothing_else(
        (user, secret, host, rest) in ("[a-z]{1,4}", piece(), "[a-z]{1,4}", piece()),
    ) {
        for address in [
            format!("postgres://{user}:{secret}@{host}/db?application_name={rest}"),
            format!("postgres://{user}:{secret}@{host}/{rest}"),
            format!("postgres://{host}/db?user={rest}&password={secret}"),
            format!("postgres://{rest}"),
            format!("host={host} user={user} password={secret} application_name={rest}"),
            format!("host={host} password = '{secret}' user={rest}"),
        ] {
            let Ok(mut config) = Config::parse(&address) else {
                prop_assert!(Config::split_password(&address).is_err(), "{}", address);
                continue;
            };
            let (open, taken) = Config::split_password(&address).unwrap();
            let again = Config::parse(&open).unwrap();
            prop_assert_eq!(again.password.as_ref(), None);
            prop_assert_eq!(taken, config.take_password());
            prop_assert_eq!(again, config, "{} became {}", address, open);
        }
    }

    /// A correctly escaped password is extracted intact and leaves no trace in the redacted string.
    #[test]
    fn redaction_never_leaves_a_password(secret in "[ -~]{8,20}", host in "[a-z]{1,5}") {
        let encoded = write::encode(&secret);
        let quoted = secret.replace('\\', "\\\\").replace('\'', "\\'");
        for address in [
            format!("postgres://u:{encoded}@{host}/db"),
            format!("postgres://{host}/db?user=u&password={encoded}"),
            format!("host={host} password='{quoted}' user=u"),
        ] {
            let (open, found) = Config::split_password(&address).unwrap();
            prop_assert!(!open.contains(&secret) && !open.contains(&encoded), "{}", open);
            prop_assert_eq!(found, Some(Secret::new(secret.clone())));
        }
    }
}
