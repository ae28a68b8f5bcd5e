//! The role `dump` is limited to the `streams` of its token, in every call and on every node.

use std::fs;

use futures_util::stream;
use pgcapture_harness::{Folder, Node, Result, Server};
use pgcapture_proto::{
    admin::v1::{WatchDumpRequest, dumps_client::DumpsClient},
    pgcapture::{
        AgentDumpRequest, DumpInfoRequest, DumpInfoResponse, ScheduleRequest,
        SetScheduleCoolDownRequest, StopScheduleRequest, agent_client::AgentClient,
        db_log_controller_client::DbLogControllerClient,
    },
};
use tonic::{Code, Request, Status};

use crate::PROGRAM;

/// The name and grant of each token. The name is also the secret.
const TOKENS: [(&str, &str); 3] = [
    ("node", "roles = ['node']"),
    ("shop", "roles = ['dump']\nstreams = ['shop/search']"),
    ("any", "roles = ['dump']"),
];

const SCHEMA: &str = "CREATE TABLE orders (id int PRIMARY KEY); INSERT INTO orders VALUES (1); \
                      CREATE TABLE accounts (id int PRIMARY KEY); INSERT INTO accounts VALUES (1)";

/// Starts two nodes, so that one of them forwards to the leader. `$NODE`, `$SHOP` and `$ANY` select a token.
async fn start(files: &Folder) -> Result<Vec<Node>> {
    let folder = files.path().display();
    let mut roles = String::new();
    for (name, grant) in TOKENS {
        fs::write(files.path().join(name), name)?;
        roles += &format!("[token.{name}]\nsecret = 'file:{folder}/{name}'\n{grant}\n");
    }
    fs::write(files.path().join("roles.toml"), roles)?;
    let auth = format!("[auth]\ntoken = 'file:{folder}/node'\nroles = '{folder}/roles.toml'");
    let mut nodes = Node::setup(PROGRAM).config(&auth).start_cluster(2).await?;
    for node in &mut nodes {
        for (name, _) in TOKENS {
            let flag = format!("--token-file {folder}/{name}");
            node.set(&name.to_uppercase(), &flag);
        }
    }
    Ok(nodes)
}

fn as_shop<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let token = "Bearer shop".parse().expect("a header");
    request.metadata_mut().insert("authorization", token);
    request
}

#[track_caller]
fn assert_denied<T>(result: Result<T, Status>) {
    let status = result.err().expect("the call is refused");
    assert_eq!(status.code(), Code::PermissionDenied, "{status}");
}

fn first_page(table: &str) -> DumpInfoResponse {
    DumpInfoResponse {
        schema: "public".to_owned(),
        table: table.to_owned(),
        page_begin: 0,
        page_end: 0,
    }
}

async fn check_agent(node: &Node) -> Result<()> {
    let mut agent = AgentClient::new(node.channel()?);
    let range = |table| {
        as_shop(AgentDumpRequest {
            min_lsn: 0,
            info: Some(first_page(table)),
        })
    };
    let of_bank = || {
        let mut request = range("accounts");
        let source = "bank".parse().expect("a header");
        request.metadata_mut().insert("pgcapture-source", source);
        request
    };
    let own = agent.dump(range("orders")).await?;
    assert_eq!(own.into_inner().change.len(), 1);
    assert_denied(agent.dump(of_bank()).await);
    assert_denied(agent.stream_dump(of_bank()).await);
    // Both sources capture the same database, but `shop` does not publish this table.
    let unnamed = agent.dump(range("accounts")).await;
    assert!(unnamed.is_err(), "{unnamed:?}");
    Ok(())
}

async fn check_controller(node: &Node, uri: &str) -> Result<()> {
    let mut controller = DbLogControllerClient::new(node.channel()?);
    let schedule = ScheduleRequest {
        uri: uri.to_owned(),
        dumps: vec![first_page("accounts")],
    };
    assert_denied(controller.schedule(as_shop(schedule)).await);
    let stop = StopScheduleRequest {
        uri: uri.to_owned(),
    };
    assert_denied(controller.stop_schedule(as_shop(stop)).await);
    let pause = SetScheduleCoolDownRequest {
        uri: uri.to_owned(),
        duration: None,
    };
    assert_denied(controller.set_schedule_cool_down(as_shop(pause)).await);
    let pull = stream::iter([DumpInfoRequest {
        uri: uri.to_owned(),
        requeue_reason: String::new(),
    }]);
    let mut ranges = controller.pull_dump_info(as_shop(pull)).await?.into_inner();
    assert_denied(ranges.message().await);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_token_dumps_only_its_own_streams() -> Result<()> {
    let files = Folder::new(None)?;
    let (server, nodes) = tokio::try_join!(Server::start(), start(&files))?;
    server.sql(SCHEMA).await?;
    let url = server.url("postgres");
    let prepare = format!(
        "source add shop --url {url} --tables public.orders --ddl off $NODE
         source add bank --url {url} --tables public.accounts --ddl off $NODE
         replica add of-shop --source shop --kind source --url {url} $NODE
         replica add of-bank --source bank --kind source --url {url} $NODE
         dump start bank --table public.accounts --detach $ANY
         dump start shop --consumer search --table public.orders --detach $SHOP"
    );
    nodes[0].run(&prepare).await?;
    for node in &nodes {
        let commands = "dump start bank --table public.accounts --detach $SHOP # 5: PGC-C013
                        dump start shop --table public.orders --detach $SHOP # 5: PGC-C013
                        dump show d-1 $SHOP # 5: PGC-C013
                        dump pause d-1 $SHOP # 5: PGC-C013
                        dump resume d-1 $SHOP # 5: PGC-C013
                        dump retry d-1 $SHOP # 5: PGC-C013
                        dump cancel d-1 --yes $SHOP # 5: PGC-C013
                        dump show d-1 $ANY # active
                        dump pause d-2 $SHOP
                        dump resume d-2 $SHOP";
        node.run(commands).await?;
        assert_eq!(node.rows("dump ls $ANY").await?.len(), 2);
        let listed = node.rows("dump ls $SHOP").await?;
        assert!(listed.len() == 1 && listed[0]["id"] == "d-2", "{listed:?}");
        let watch = as_shop(WatchDumpRequest { id: "d-1".into() });
        assert_denied(DumpsClient::new(node.channel()?).watch_dump(watch).await);
        check_agent(node).await?;
        for uri in ["bank", "shop/other"] {
            check_controller(node, uri).await?;
        }
    }
    Ok(())
}
