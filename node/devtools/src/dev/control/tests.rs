//! Tests of the control protocol over a real socket.

use super::*;

const LIMIT: Duration = Duration::from_secs(30);

/// Rejects a request to kill node 9 and echoes any other request.
async fn echo(request: Request) -> Result<Response, Failure> {
    if request == Request::Kill(9) {
        return Err(Failure::new(4, &codes::node::DEV_NODE, "no node 9"));
    }
    Ok(Response::Done {
        said: format!("{request:?}"),
        nodes: Vec::new(),
    })
}

async fn served() -> (tempfile::TempDir, PathBuf, Server) {
    let folder = tempfile::tempdir().unwrap();
    let path = path_in(folder.path(), 7_700);
    let server = Server::start(path.clone()).await.unwrap();
    (folder, path, server)
}

/// Sends one request to the server and returns its response.
async fn round_trip(
    server: &Server,
    path: &Path,
    request: &Request,
) -> Result<(String, Vec<NodeView>), Failure> {
    let serving = async { serve(server.next().await, echo).await.unwrap() };
    tokio::join!(serving, call(path, request, LIMIT)).1
}

#[tokio::test]
async fn every_request_arrives_as_it_was_sent() {
    let (_folder, path, server) = served().await;
    let groups = vec![BTreeSet::from([1]), BTreeSet::from([2, 3])];
    for request in [
        Request::Status,
        Request::Kill(2),
        Request::Stop(2),
        Request::Pause(2),
        Request::Resume(2),
        Request::Start(2),
        Request::Add,
        Request::Partition(groups),
        Request::Heal,
    ] {
        let (output, nodes) = round_trip(&server, &path, &request).await.unwrap();
        assert_eq!((output, nodes), (format!("{request:?}"), Vec::new()));
    }
}

#[tokio::test]
async fn a_rejection_keeps_its_code_and_next_step() {
    let (_folder, path, server) = served().await;
    let failure = round_trip(&server, &path, &Request::Kill(9))
        .await
        .unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (4, "PGC-N17"));
    assert_eq!(failure.next, codes::node::DEV_NODE.next);
}

#[tokio::test]
async fn the_socket_is_owner_only_and_is_removed_with_the_server() {
    let (_folder, path, server) = served().await;
    let mode = std::fs::metadata(&path).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    drop(server);
    assert!(!path.exists());
    let failure = call(&path, &Request::Status, LIMIT).await.unwrap_err();
    assert_eq!((failure.exit, failure.code.as_str()), (6, "PGC-N16"));
    assert!(!failure.next.is_empty());
}

#[tokio::test]
async fn a_second_server_is_rejected_and_a_stale_socket_is_replaced() {
    let (_folder, path, server) = served().await;
    let again = || Server::start(path.clone());
    let failure = again().await.unwrap_err();
    assert_eq!(failure.code, "PGC-N06");
    drop(server);
    // A killed `dev` leaves a socket file with no listener.
    drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
    assert!(path.exists());
    // A child process forked by another test may hold the listener until it calls `exec`.
    let replaced = async {
        loop {
            if let Ok(server) = again().await {
                return server;
            }
            tokio::task::yield_now().await;
        }
    };
    let server = tokio::time::timeout(LIMIT, replaced).await.unwrap();
    round_trip(&server, &path, &Request::Status).await.unwrap();
}

#[tokio::test]
async fn creating_the_socket_leaves_no_temporary_files() {
    let (folder, path, _server) = served().await;
    let entries = || {
        let entries = std::fs::read_dir(folder.path()).unwrap().flatten();
        entries.map(|entry| entry.path()).collect::<Vec<_>>()
    };
    assert_eq!(entries(), [path]);
    // The path is occupied by something that is not a socket.
    let taken = path_in(folder.path(), 7_701);
    std::fs::create_dir(&taken).unwrap();
    let failure = Server::start(taken.clone()).await;
    assert_eq!(failure.unwrap_err().code, "PGC-N06");
    std::fs::remove_dir(taken).unwrap();
    assert_eq!(entries().len(), 1);
}

#[tokio::test]
async fn a_path_may_be_as_long_as_a_socket_allows() {
    let folder = tempfile::tempdir().unwrap();
    let name = path_in(Path::new(""), 7_700);
    let room = 107 - folder.path().as_os_str().len() - name.as_os_str().len() - 2;
    let deep = folder.path().join("x".repeat(room));
    std::fs::create_dir(&deep).unwrap();
    let path = path_in(&deep, 7_700);
    assert_eq!(path.as_os_str().len(), 107);
    let server = Server::start(path.clone()).await.unwrap();
    round_trip(&server, &path, &Request::Status).await.unwrap();
}

#[tokio::test]
async fn an_unknown_request_gets_an_error_response() {
    let (_folder, path, server) = served().await;
    let mut stream = UnixStream::connect(&path).await.unwrap();
    stream.write_all(b"\"explode\"\n").await.unwrap();
    serve(server.next().await, echo).await.unwrap();
    let response = read_line(&mut stream).await.unwrap().unwrap();
    let Response::Refused(failure) = serde_json::from_str(&response).unwrap() else {
        panic!("{response}");
    };
    assert_eq!(failure.exit, 2);
    assert!(failure.text.contains("explode"), "{failure:?}");
}
