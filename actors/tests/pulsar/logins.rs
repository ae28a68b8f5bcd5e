//! Tests of authentication with Pulsar brokers.

use std::{path::PathBuf, sync::Arc, time::Duration};

use pgcapture_actors::log::{
    ChangeLog as _, LogError, LogHealth, LogWriter, Start,
    pulsar::{Access, Login, PulsarLog, PulsarLogOptions},
};
use pgcapture_engine::checkpoint::Epoch;
use pgcapture_harness::{Pulsar, until};

use super::{
    broker::{MutableAccess, name, options, secured},
    faults::write,
};
use crate::log::rows::{append_all, checkpoints, read, transaction};

async fn open_as(url: &str, access: &Arc<MutableAccess>) -> Result<Arc<PulsarLog>, LogError> {
    let access = Arc::<MutableAccess>::clone(access);
    PulsarLog::open(PulsarLogOptions {
        access,
        ..options(url)
    })
    .await
}

/// A test case: name, topic URL, credentials and the expected result, which is success or an error
/// text.
type LoginCase = (&'static str, String, Access, Result<(), &'static str>);

#[expect(clippy::too_many_lines, reason = "a table of cases")]
fn login_cases(pulsar: &Pulsar) -> Vec<LoginCase> {
    let (plain, tls) = (pulsar.topic(&name()), pulsar.tls_url().unwrap());
    let tls = format!("{tls}/public/default/{}", name());
    let token = |token| Access {
        login: Login::Token(token),
        ..Access::default()
    };
    let (user, password) = pulsar.user();
    let basic = |password: &str| Access {
        login: Login::Basic {
            user: user.to_owned(),
            password: password.to_owned(),
        },
        ..Access::default()
    };
    let with = |ca_file: Option<PathBuf>, access: Access| Access { ca_file, ..access };
    let (certificate, key) = pulsar.client_certificate();
    let mutual = Access {
        certificate: Some((certificate.clone(), key.clone())),
        ..Access::default()
    };
    let known = Some(pulsar.certificate());
    let expired = pulsar.token_for(Duration::ZERO);
    let swapped = Access {
        certificate: Some((pulsar.certificate(), key)),
        ..Access::default()
    };
    vec![
        ("token", plain.clone(), token(pulsar.token()), Ok(())),
        (
            "wrong",
            plain.clone(),
            token(pulsar.bad_token()),
            Err("PGC-P02"),
        ),
        ("expired", plain.clone(), token(expired), Err("PGC-P02")),
        (
            "nobody",
            plain.clone(),
            token(pulsar.token_of("nobody")),
            Err("PGC-P02"),
        ),
        ("nothing", plain.clone(), Access::default(), Err("PGC-P02")),
        ("password", plain.clone(), basic(password), Ok(())),
        (
            "wrong password",
            plain,
            basic("canary-other"),
            Err("PGC-P02"),
        ),
        (
            "tls",
            tls.clone(),
            with(known.clone(), token(pulsar.token())),
            Ok(()),
        ),
        (
            "other authority",
            tls.clone(),
            with(Some(certificate), token(pulsar.token())),
            Err("PGC-P10"),
        ),
        (
            "system's authorities",
            tls.clone(),
            token(pulsar.token()),
            Err("PGC-P10"),
        ),
        (
            "certificate",
            tls.clone(),
            with(known.clone(), mutual),
            Ok(()),
        ),
        (
            "no certificate",
            tls.clone(),
            with(known.clone(), Access::default()),
            Err("PGC-P02"),
        ),
        ("key of another", tls, with(known, swapped), Err("PGC-P02")),
    ]
}

#[tokio::test]
async fn valid_credentials_are_accepted_and_rejections_report_the_reason() {
    let Some(pulsar) = secured().await else {
        return;
    };
    for (what, url, access, wanted) in login_cases(pulsar) {
        let access = MutableAccess::new(access);
        let opened = open_as(&url, &access).await;
        match (opened, wanted) {
            (Ok(log), Ok(())) => {
                let mut writer = log.open_writer(Epoch(1)).await.unwrap();
                let next = log
                    .tail()
                    .borrow()
                    .last
                    .map_or(1, |last| last.lsn.0 / 100 + 1);
                append_all(&mut writer, [next], 1).await;
            }
            (Err(error), Err(code)) => {
                let (explained, text) = (error.error_code().unwrap(), error.to_string());
                assert_eq!(explained.code, code, "{what}: {text}");
                let secrets = ["canary", "eyJ"];
                assert!(
                    !secrets.iter().any(|secret| text.contains(secret)),
                    "{text}"
                );
            }
            (opened, _) => panic!("{what}: {:?}", opened.err()),
        }
    }
    is_kept_by_a_token_that_was_renewed_in_time(pulsar).await;
    waits_for_a_token_that_is_renewed_late(pulsar).await;
}

/// Opens a writer with a token that expires in a few seconds. Retries with a new token if it
/// expires before a slow broker responds.
async fn writer_with_expiring_token(
    pulsar: &Pulsar,
    log: &PulsarLog,
    access: &MutableAccess,
) -> Box<dyn LogWriter> {
    let opened = until("a writer", async || {
        access.set_token(pulsar.token_for(Duration::from_secs(4)));
        let opened = log.open_writer(Epoch(1)).await;
        opened.map_err(|error| error.to_string())
    });
    opened.await.unwrap()
}

async fn waits_for_a_token_that_is_renewed_late(pulsar: &Pulsar) {
    let url = pulsar.topic(&name());
    let access = MutableAccess::new(Access::default());
    access.set_token(pulsar.token());
    let log = open_as(&url, &access).await.unwrap();
    write(&log, Epoch(1), 1..=10).await;
    let mut health = log.health();
    let mut writer = writer_with_expiring_token(pulsar, &log, &access).await;
    let blocked = health.wait_for(|health| matches!(health, LogHealth::Blocked { .. }));
    let reason = format!("{:?}", *blocked.await.unwrap());
    assert!(reason.contains("PGC-P02"), "{reason}");
    writer.append(transaction(11, 1)).await.unwrap_err();
    let rejected = log.open_writer(Epoch(1)).await.err().unwrap();
    assert_eq!(rejected.error_code().unwrap().code, "PGC-P02");
    access.set_token(pulsar.token());
    write(&log, Epoch(1), 11..=20).await;
    assert_eq!(read(&*log, Start::Earliest).await, checkpoints(1..=20, 1));
}

/// The broker sends an authentication challenge when the token expires.
async fn is_kept_by_a_token_that_was_renewed_in_time(pulsar: &Pulsar) {
    let access = MutableAccess::new(Access::default());
    access.set_token(pulsar.token());
    let log = open_as(&pulsar.topic(&name()), &access).await.unwrap();
    let mut writer = writer_with_expiring_token(pulsar, &log, &access).await;
    access.set_token(pulsar.token());
    // Keep writing beyond the expiry of the original token.
    let end = tokio::time::Instant::now() + Duration::from_secs(8);
    let mut number = 0;
    while tokio::time::Instant::now() < end {
        number += 1;
        append_all(&mut writer, [number], 1).await;
    }
}
