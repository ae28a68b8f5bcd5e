//! The sink against an S3 server, and the options for S3.

use std::time::Duration;

use axum::{
    Router,
    extract::DefaultBodyLimit,
    http::{Method, StatusCode},
    response::Redirect,
    routing::any,
};
use bytes::Bytes;
use pgcapture_engine::sink::settings::Format;
use pgcapture_harness::{
    Port, Result,
    targets::lake::{DuckDb, S3},
    until,
};
use tokio::{net::TcpListener, sync::mpsc, time::timeout};

use super::support::{
    assert_complete, assert_equal_files, check, code, crash, fence, inserts, names, open, resume,
    write_whole_and_streamed,
};
use crate::{
    files::Files,
    sink::Target,
    testing::{self, at},
};

fn target(endpoint: &str, url: &str) -> Target {
    let options = [("endpoint", endpoint), ("access_key_id", S3::ACCESS_KEY_ID)];
    let mut target = testing::target(url, Format::Json, &options);
    set_secret(&mut target, "password", S3::SECRET_KEY);
    target
}

fn set_secret(target: &mut Target, name: &str, value: &str) {
    target.secrets.0.insert(name.to_owned(), value.to_owned());
}

#[test]
fn invalid_options_are_named() -> Result<()> {
    let endpoint = format!("http://{}", Port::reserve()?.address());
    let valid = target(&endpoint, "s3://lake/shop");
    assert!(Files::new(valid.clone()).is_ok());
    let assert_invalid = |name: &str, change: &dyn Fn(&mut Target)| {
        let mut target = valid.clone();
        change(&mut target);
        let error = Files::new(target).err().expect(name);
        assert_eq!(error.code.code, "PGC-K01");
        assert!(error.message.contains(&format!("\"{name}\"")), "{error}");
    };
    assert_invalid("password", &|it| it.secrets.0.clear());
    assert_invalid("access_key_id", &|it| {
        it.options.remove("access_key_id");
    });
    assert_invalid("session_token", &|it| {
        set_secret(it, "session_token", "a\nb");
    });
    assert_invalid("tls_ca", &|it| set_secret(it, "tls_ca", "text"));
    assert_invalid("access_key_id", &|it| {
        it.url = "file:///lake".parse().unwrap();
    });
    for (name, value) in [
        ("region", "a.b/".to_owned()),
        ("region", String::new()),
        ("access_key_id", "é".to_owned()),
        ("endpoint", format!("{endpoint}/,{endpoint}")),
        ("endpoint", format!("{endpoint}/bucket")),
        ("string_columns", "orders.total".to_owned()),
    ] {
        assert_invalid(name, &|it| {
            it.options.insert(name.to_owned(), value.clone());
        });
    }
    for url in [
        "s3://la_ke/a",
        "s3://lake:1/a",
        "s3://me@lake/a",
        "s3://lake/a//b",
    ] {
        assert_invalid("to", &|it| it.url = url.parse().unwrap());
    }
    Ok(())
}

#[tokio::test]
async fn unsuitable_servers_are_refused_without_quoting_them() -> Result<()> {
    let denial = "<Error><Code>SignatureDoesNotMatch</Code><Request>TOKEN</Request></Error>";
    let router = Router::new()
        .route("/moved", any(async || Redirect::temporary("/careless")))
        .route(
            "/denied",
            any(async move || (StatusCode::FORBIDDEN, denial)),
        )
        .fallback(async || ([("etag", "1")], "<ListBucketResult/>"));
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let endpoint = format!("http://{}", listener.local_addr()?);
    let checks = async {
        for (bucket, code, text) in [
            ("moved", "PGC-K09", "redirects are not followed"),
            ("denied", "PGC-K06", "403 SignatureDoesNotMatch"),
            ("careless", "PGC-K09", "ignores If-None-Match"),
        ] {
            let target = target(&endpoint, &format!("s3://{bucket}"));
            let error = check(&target).await.unwrap_err();
            assert_eq!(error.code.code, code, "{error}");
            assert!(error.message.contains(text), "{error}");
            assert!(!error.message.contains("TOKEN"), "{error}");
        }
    };
    tokio::select! {
        () = checks => Ok(()),
        ended = axum::serve(listener, router).into_future() => panic!("{ended:?}"),
    }
}

#[tokio::test]
async fn status_200_alone_is_neither_a_listing_nor_a_copy() -> Result<()> {
    for (body, expected) in [
        (
            "<Error><Code>AccessDenied</Code><Request>TOKEN</Request></Error>",
            "PGC-K06",
        ),
        ("<html><body>TOKEN</body></html>", "PGC-K05"),
    ] {
        let router = Router::new().fallback(async move || body);
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let endpoint = format!("http://{}", listener.local_addr()?);
        let store = Files::new(target(&endpoint, "s3://lake"))?.store;
        let requests = async {
            let copied = store.copy("staged", "published").await;
            [copied.unwrap_err(), store.list("staged").await.unwrap_err()]
        };
        let errors = tokio::select! {
            errors = requests => errors,
            ended = axum::serve(listener, router).into_future() => panic!("{ended:?}"),
        };
        for error in errors {
            assert_eq!(error.code.code, expected, "{error}");
            assert!(!error.message.contains("TOKEN"), "{error}");
        }
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_listing_without_a_response_fails_long_before_an_upload_would() -> Result<()> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let endpoint = format!("http://{}", listener.local_addr()?);
    let store = Files::new(target(&endpoint, "s3://lake"))?.store;
    let listed = timeout(Duration::from_mins(2), store.list("staged")).await?;
    assert_eq!(code(listed), "PGC-K05");
    Ok(())
}

#[tokio::test]
async fn a_cancelled_multipart_upload_is_aborted() -> Result<()> {
    let (requests, mut received) = mpsc::channel(8);
    let router = Router::new().fallback(async move |method: Method, _: Bytes| {
        requests.send(method).await.unwrap();
        let body =
            "<InitiateMultipartUploadResult><UploadId>1</UploadId></InitiateMultipartUploadResult>";
        ([("etag", "1")], body)
    });
    let router = router.layer(DefaultBodyLimit::disable());
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let endpoint = format!("http://{}", listener.local_addr()?);
    let store = Files::new(target(&endpoint, "s3://lake"))?.store;
    let checks = async {
        let (sender, pieces) = mpsc::channel(1);
        sender.send(vec![0; 6 << 20].into()).await?;
        let first_part = async { [received.recv().await, received.recv().await] };
        tokio::select! {
            ended = store.write_pieces("file", pieces) => panic!("{ended:?}"),
            methods = first_part => assert_eq!(methods, [Method::POST, Method::PUT].map(Some)),
        }
        let next = timeout(Duration::from_mins(1), received.recv()).await?;
        assert_eq!(next, Some(Method::DELETE));
        Ok(())
    };
    tokio::select! {
        result = checks => result,
        ended = axum::serve(listener, router).into_future() => panic!("{ended:?}"),
    }
}

#[tokio::test]
async fn s3_keeps_each_change_once() -> Result<()> {
    if !S3::available()? {
        return Ok(());
    }
    let mut server = S3::start().await?;
    check_leaves_nothing_and_explains_errors(&server).await?;

    fence(&target(&server.endpoint(), &server.url("two%20writers"))).await;
    assert_complete(server.download("two writers").await?.path(), 4);

    let crashing = target(&server.endpoint(), &server.url("crashes"));
    resume(&crashing, 2).await;
    let mut end = 2;
    for steps in 0.. {
        let has_ended = crash(&crashing, steps, Some(&inserts(end..end + 1))).await;
        end += 2;
        resume(&crashing, end).await;
        if has_ended {
            break;
        }
    }
    assert_complete(server.download("crashes").await?.path(), end);

    write_whole_and_streamed(&target(&server.endpoint(), &server.url("parts"))).await;
    assert_equal_files(server.download("parts").await?.path());

    parquet_survives_a_kill(&mut server).await
}

async fn check_leaves_nothing_and_explains_errors(server: &S3) -> Result<()> {
    let valid = target(&server.endpoint(), &server.url("check"));
    check(&valid).await?;
    let files = server.download("check").await?;
    assert_eq!(names(&files.path().join("_pgcapture")), [""; 0]);

    let (mut wrong_secret, mut wrong_id) = (valid.clone(), valid);
    set_secret(&mut wrong_secret, "password", "wrong");
    let id = ("access_key_id".to_owned(), "wrong".to_owned());
    wrong_id.options.extend([id]);
    let missing = target(&server.endpoint(), "s3://missing/shop");
    for (target, expected) in [
        (wrong_secret, "PGC-K06"),
        (wrong_id, "PGC-K06"),
        (missing, "PGC-K07"),
    ] {
        assert_eq!(code(check(&target).await), expected);
        assert_eq!(code(open(&target).await), expected);
    }
    Ok(())
}

async fn parquet_survives_a_kill(server: &mut S3) -> Result<()> {
    let mut target = target(&server.endpoint(), &server.url("kill"));
    target.format = Format::Parquet;
    let mut opened = open(&target).await?;
    opened.sink.write(&inserts(1..3)).await.unwrap();
    server.kill().await?;
    assert_eq!(code(opened.sink.write(&inserts(3..5)).await), "PGC-K05");
    server.restart().await?;
    let reopen = async || open(&target).await.map_err(|error| error.message);
    let mut opened = until("the sink to open", reopen).await?;
    assert_eq!(opened.position, Some(at(2, 1)));
    opened.sink.write(&inserts(3..5)).await.unwrap();
    let files = server.download("kill").await?;
    let glob = files.path().join("public/orders/*.parquet");
    let query = format!("SELECT list(id ORDER BY id) FROM '{}'", glob.display());
    let rows = DuckDb::start()?.query(&query).await?;
    assert_eq!(rows, [[Some("[1, 2, 3, 4]".to_owned())]]);
    Ok(())
}
