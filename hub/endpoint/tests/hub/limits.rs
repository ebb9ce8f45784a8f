//! What one request, and all requests of one user, may take of the endpoint.

use bytes::Bytes;
use futures::{FutureExt, StreamExt, stream};
use hfcache_base::access::User;
use hfcache_base::meta::SetAttr;
use hfcache_cache::{ClientId, ClusterCache};
use hfcache_endpoint::{ConnectionTable, Hub, HubOptions};
use hfcache_gateway::HubBody;
use hfcache_sim::mini::{FastClock, Node, ROOT, World};
use http_body_util::{BodyExt, Full, StreamBody};
use hyper::body::Frame;
use hyper::{Request, Response};
use serde_json::{Value, json};
use std::convert::Infallible;
use std::future::pending;
use std::sync::Arc;
use std::time::Duration;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

const ALICE: u32 = 1_001;
const BOB: u32 = 1_002;
const COMMIT: &str = "/api/models/acme/tiny/commit/main";
const PATHS_INFO: &str = "/api/models/acme/tiny/paths-info/main";
const TIMEOUT: Duration = Duration::from_secs(60);

fn user(uid: u32) -> User {
    User { uid, gids: vec![100] }
}

/// A commit of one file.
fn commit(title: &str, path: &str, base64: &str) -> String {
    let header = json!({ "key": "header", "value": { "summary": title } });
    format!("{header}\n{}\n", json!({ "key": "file", "value": { "path": path, "content": base64 } }))
}

async fn post(hub: &Hub, uid: u32, path: &str, body: &str) -> Response<HubBody> {
    let kind = if body.starts_with('{') { "application/json" } else { "application/x-www-form-urlencoded" };
    let request = Request::post(path).header("content-type", kind);
    hub.answer(Some(&user(uid)), request.body(Full::<Bytes>::from(body.to_owned())).expect("a request")).await
}

async fn get(hub: &Hub, uid: u32, path: &str) -> Response<HubBody> {
    hub.answer(Some(&user(uid)), Request::get(path).body(String::new()).expect("a request")).await
}

async fn text(response: Response<HubBody>) -> String {
    String::from_utf8_lossy(&response.into_body().collect().await.expect("a body").to_bytes()).into_owned()
}

/// Alice has the repository `acme/tiny`, and Bob `bob/tiny`.
async fn endpoint() -> (Node, Arc<Hub>) {
    let node = World::empty().node();
    let hub =
        Hub::new(&ClusterCache::new(&node.files, ROOT), HubOptions::new(Arc::new(FastClock::default())));
    let cache = node.mkdir(ROOT, "hub").await.expect("create the cache");
    node.setattr(cache, SetAttr { mode: Some(0o777), ..SetAttr::default() }).await.expect("open it");
    let locks = node.mkdir(cache, ".locks").await.expect("create the directory for locks");
    node.setattr(locks, SetAttr { mode: Some(0o777), ..SetAttr::default() }).await.expect("open it");
    for (uid, namespace) in [(ALICE, "acme"), (BOB, "bob")] {
        let repo = json!({ "name": "tiny", "organization": namespace }).to_string();
        assert_eq!(post(&hub, uid, "/api/repos/create", &repo).await.status(), 200);
    }
    (node, hub)
}

#[tokio::test]
async fn requests_beyond_the_limits_are_refused_with_the_limit() {
    let (_node, hub) = endpoint().await;
    let objects = format!("[{}0]", r#"{"":0},"#.repeat(50_000));
    let files = Value::from(vec![json!({ "path": "a", "oid": "a", "size": 1 }); 10_001]);
    let card = format!("---\na: &a {}\nb: [{}]\n---\n", "x".repeat(9_000), "*a,".repeat(90));
    let batch = "/acme/tiny.git/info/lfs/objects/batch";
    for (path, body, status, message) in [
        (PATHS_INFO, "paths=a&".repeat(10_000), 200, "[]"),
        (PATHS_INFO, "paths=a&".repeat(10_001), 413, "10000 paths"),
        (PATHS_INFO, json!({ "paths": vec!["a"; 10_001] }).to_string(), 413, "10000 paths"),
        (PATHS_INFO, json!({ "paths": "{\"".repeat(100_000) }).to_string(), 200, "[]"),
        (PATHS_INFO, "x".repeat((8 << 20) + 1), 413, "8388608 bytes"),
        (PATHS_INFO, format!(r#"{{"other":{objects}}}"#), 413, "JSON values"),
        ("/api/repos/create", format!(r#"{{"name":"x","gated":{objects}}}"#), 413, "JSON values"),
        (COMMIT, format!(r#"{{"value":{objects},"key":"header"}}"#), 413, "JSON values"),
        (COMMIT, format!(r#"{{"key":"{}"}}"#, "x".repeat(100_000)), 400, "unknown variant"),
        (COMMIT, commit("deep", &["a"; 65].join("/"), ""), 422, "64 parts"),
        ("/api/models/acme/tiny/preupload/main", json!({ "files": files }).to_string(), 413, "10000 files"),
        (batch, json!({ "operation": "upload", "objects": files }).to_string(), 413, "10000 files"),
        ("/api/validate-yaml", json!({ "content": card }).to_string(), 200, "budget"),
        (format!("{PATHS_INFO}?{}", "a&".repeat(300)).as_str(), String::new(), 414, "256 parameters"),
    ] {
        let response = post(&hub, ALICE, path, &body).await;
        let found = response.status();
        let answer = text(response).await;
        assert!(found == status && answer.contains(message), "{path} {body:.50}: {found} {answer:.200}");
        assert!(answer.len() < 10_000, "{path} quotes {} bytes", answer.len());
    }
}

#[tokio::test(start_paused = true)]
async fn slow_uploads_hold_up_nobody_else_and_time_out() {
    let (_node, hub) = endpoint().await;
    let mut uploads = JoinSet::new();
    for _ in 0..20 {
        let hub = Arc::clone(&hub);
        let byte = |()| sleep(TIMEOUT).map(|()| Ok::<_, Infallible>(Frame::data(Bytes::from_static(b" "))));
        let request = Request::post(COMMIT).body(StreamBody::new(stream::repeat(()).then(byte)));
        uploads
            .spawn(async move { hub.answer(Some(&user(ALICE)), request.expect("a request")).await.status() });
    }
    sleep(Duration::from_millis(200)).await;
    let body = commit("one", "a", "");
    let committed = timeout(TIMEOUT, post(&hub, BOB, "/api/models/bob/tiny/commit/main", &body)).await;
    assert_eq!(committed.expect("Bob need not wait").status(), 200);
    let ended = timeout(10 * TIMEOUT, uploads.join_all()).await.expect("a byte a minute is too slow");
    assert!(ended.iter().all(|status| [408, 429].contains(&status.as_u16())), "{ended:?}");
}

#[tokio::test]
async fn unread_responses_count_for_their_user() {
    let (_node, hub) = endpoint().await;
    let body = commit(&"t".repeat(60_000), "a", &"QUFB".repeat(200_000));
    assert_eq!(post(&hub, ALICE, COMMIT, &body).await.status(), 200);
    let repeated = text(post(&hub, ALICE, PATHS_INFO, &("paths=a&".repeat(100) + "expand=1")).await).await;
    assert!((10_000..100_000).contains(&repeated.len()), "{} bytes", repeated.len());

    let mut unread = Vec::new();
    for _ in 0..100 {
        unread.push(get(&hub, ALICE, "/acme/tiny/resolve/main/a").await);
    }
    let first_piece = async |uid| {
        let frame = get(&hub, uid, "/acme/tiny/resolve/main/a").await.into_body().frame().await;
        frame.expect("a frame").expect("no error").into_data().expect("data").len()
    };
    assert!(first_piece(ALICE).await <= 64 << 10);
    assert!(first_piece(BOB).await > 64 << 10);

    let history = "/api/models/acme/tiny/commits/main";
    while unread.last().is_some_and(|response| response.status() == 200) && unread.len() < 2_500 {
        unread.push(get(&hub, ALICE, history).await);
    }
    assert_eq!(get(&hub, ALICE, history).await.status(), 429);
    assert_eq!(get(&hub, BOB, history).await.status(), 200);
    drop(unread);
    assert_eq!(get(&hub, ALICE, history).await.status(), 200);
}

#[tokio::test(start_paused = true)]
async fn busy_connections_make_room_for_a_user_with_few() {
    let table = ConnectionTable::new(8);
    let connect = |uid, count| Vec::from_iter((0..count).map(|_| table.add(ClientId::User(uid))));
    let mut alice = connect(ALICE, 5_000);
    let mut bob = connect(BOB, 2);
    assert!(alice[5].admitted().await && bob[1].admitted().await);
    assert_eq!(alice[6].admitted().now_or_never(), None, "it waits");
    assert_eq!(alice[4_999].admitted().now_or_never(), Some(false), "it is refused at once");

    let mut carol = connect(1_003, 1);
    assert!(carol[0].admitted().await);
    let is_closed =
        [&alice[4], &alice[5], &bob[1]].map(|slot| slot.serve(pending()).now_or_never().is_some());
    assert_eq!(is_closed, [false, true, false]);
    drop(carol);
    assert!(alice[6].admitted().await);
    assert!(!alice[7].admitted().await, "it does not wait for ever");
}
