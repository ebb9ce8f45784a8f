//! Folders, and the CSI plugin as a kubelet calls it. The messages are encoded by the specification, and sent
//! by `curl`. `tests/kubernetes` has a real kubelet.

use hfcache_tests::hf::Hub;
use hfcache_tests::pattern::Pattern;
use hfcache_tests::{Checks, Cluster, Lab, Node, eventually, http, require};
use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::{MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::Arc;

const WEIGHTS: Pattern = Pattern::new(1, (2 << 20) + 5);
const MODEL: [(&str, Pattern); 4] = [
    ("model.bin", WEIGHTS),
    ("onnx/model.bin", WEIGHTS),
    ("config.json", Pattern::new(2, 70)),
    ("empty", Pattern::new(0, 0)),
];
const SOCKET: &str = "plugins_registry/csi@hfcache.sock";
const RULES: &str = "
- namespaces: [team]
  repos: ['acme/*']
  read: [/data]
  write: ['/teams/{namespace}']
- namespaces: [trusted]
  private: ['acme/*']
";

// Status codes of gRPC.
const OK: u32 = 0;
const INVALID_ARGUMENT: u32 = 3;
const NOT_FOUND: u32 = 5;
const ALREADY_EXISTS: u32 = 6;
const PERMISSION_DENIED: u32 = 7;
const FAILED_PRECONDITION: u32 = 9;
const UNIMPLEMENTED: u32 = 12;
const UNAVAILABLE: u32 = 14;
// Access modes.
const SINGLE_NODE_WRITER: u8 = 1;
const MULTI_NODE_READER_ONLY: u8 = 3;
const MULTI_NODE_MULTI_WRITER: u8 = 5;

/// A field with a string or a message.
fn field(number: u8, content: impl AsRef<[u8]>) -> Vec<u8> {
    let content = content.as_ref();
    let mut encoded = vec![number << 3 | 2];
    let mut len = content.len();
    while len > 127 {
        encoded.push(len as u8 | 128);
        len >>= 7;
    }
    [encoded, vec![len as u8], content.to_vec()].concat()
}

fn map(number: u8, pairs: &str) -> Vec<u8> {
    let pairs = pairs.split_whitespace().filter_map(|pair| pair.split_once('='));
    pairs.flat_map(|(key, value)| field(number, [field(1, key), field(2, value)].concat())).collect()
}

struct Plugin {
    process: Child,
    kubelet: PathBuf,
}

impl Drop for Plugin {
    fn drop(&mut self) {
        let _ended = (self.process.kill(), self.process.wait());
    }
}

impl Plugin {
    fn start(node: &Node, kubelet: &Path) -> Self {
        fs::create_dir_all(kubelet.join("plugins_registry")).expect("mkdir");
        fs::write(kubelet.join("rules"), RULES).expect("write the rules");
        let mut command = node.command(&["csi", "--name", "gpu1", "--data", &node.data_arg()]);
        command.args(["--ip", &node.addr().ip().to_string(), "--metrics-port", "8612"]);
        command.arg("--kubelet").arg(kubelet).arg("--rules").arg(kubelet.join("rules"));
        let plugin = Self { process: command.spawn().expect("start the plugin"), kubelet: kubelet.into() };
        eventually("the plugin answers", || plugin.try_call("csi.v1.Identity/Probe", &[]).is_some());
        plugin
    }

    /// Returns the status, and the answer or the error message.
    fn try_call(&self, method: &str, message: &[u8]) -> Option<(u32, String)> {
        let [request, head] = ["request", "head"].map(|name| self.kubelet.join(name));
        fs::write(&request, [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat())
            .expect("write");
        let mut curl = Command::new("curl");
        curl.args(["-s", "--http2-prior-knowledge", "--noproxy", "*", "--unix-socket", SOCKET]);
        curl.args([
            "-H",
            "content-type: application/grpc",
            "-H",
            "te: trailers",
            "--data-binary",
            "@request",
            "-D",
            "head",
        ]);
        // As Go's gRPC does.
        curl.arg("-H").arg(format!("Host: %2Fvar%2Flib%2Fkubelet%2F{}", SOCKET.replace('/', "%2F")));
        let done = curl
            .arg(format!("http://localhost/{method}"))
            .current_dir(&self.kubelet)
            .output()
            .expect("run curl");
        let head = fs::read_to_string(head).ok().filter(|_| done.status.success())?;
        let header = |name: &str| head.lines().find_map(|line| line.strip_prefix(name));
        let output = header("grpc-message: ").map(|text| text.replace("%20", " "));
        Some((
            header("grpc-status: ")?.parse().ok()?,
            output.unwrap_or_else(|| String::from_utf8_lossy(&done.stdout).into()),
        ))
    }

    #[track_caller]
    fn expect(&self, method: &str, message: &[u8], code: u32, words: &str) {
        let (got, output) = self.try_call(method, message).expect("an answer");
        assert!(got == code && output.contains(words), "{method}: status {got}: {output}");
    }

    fn target(&self, pod: &str) -> PathBuf {
        self.kubelet.join("pods").join(pod).join("mount")
    }

    /// `pod` is `NAMESPACE/NAME`. The ID of the volume is its attributes.
    fn request(&self, pod: &str, attributes: &str, mode: u8) -> Vec<u8> {
        let target = self.target(pod);
        let (namespace, name) = pod.split_once('/').expect("a pod");
        fs::create_dir_all(target.parent().expect("a directory")).expect("mkdir");
        let added = "csi.storage.k8s.io/pod";
        let context =
            format!("{attributes} {added}.namespace={namespace} {added}.name={name} {added}.uid=1-{name}");
        let capability = [field(2, ""), field(3, [1 << 3, mode])].concat();
        [field(1, attributes), field(4, target.display().to_string()), field(5, capability), map(8, &context)]
            .concat()
    }

    #[track_caller]
    fn publish(&self, pod: &str, attributes: &str, mode: u8, code: u32, words: &str) -> PathBuf {
        self.expect("csi.v1.Node/NodePublishVolume", &self.request(pod, attributes, mode), code, words);
        self.target(pod)
    }

    #[track_caller]
    fn refuses(&self, pod: &str, attributes: &str, mode: u8, code: u32, words: &str) {
        assert!(!self.publish(pod, attributes, mode, code, words).exists(), "an empty volume");
    }

    #[track_caller]
    fn unpublish(&self, pod: &str, attributes: &str) {
        let request = [field(1, attributes), field(2, self.target(pod).display().to_string())].concat();
        self.expect("csi.v1.Node/NodeUnpublishVolume", &request, OK, "");
        assert!(!self.target(pod).exists());
    }
}

#[track_caller]
fn has_model(folder: &Path) {
    for (path, content) in MODEL {
        let about = fs::symlink_metadata(folder.join(path)).expect("stat");
        assert!(about.is_file() && about.nlink() == 1, "{path}: {about:?}");
        content.check(&folder.join(path)).expect("read");
    }
    assert_eq!(fs::read_dir(folder).expect("list").count(), MODEL.len());
}

fn folders(cluster: &Cluster, hub: &Hub) {
    let made = cluster.node(1).json(&["folder", "acme/folder"]);
    let folder = PathBuf::from(made["path"].as_str().expect("a path"));
    has_model(&folder);
    let commit = made["commit"].as_str().expect("a commit");
    let snapshot = cluster.path(1, &format!("hub/models--acme--folder/snapshots/{commit}/model.bin"));
    let inode = |path: &Path| fs::metadata(path).expect("stat").ino();
    assert_eq!(inode(&snapshot), inode(&folder.join("model.bin")), "it is stored and cached once");
    fs::remove_file(folder.join("config.json")).expect("root damages it");
    assert_eq!(cluster.node(1).json(&["folder", "ACME/Folder@main"]), made);
    has_model(&folder);
    assert_eq!(cluster.node(0).json(&["verify", "acme/folder"])["defective"], serde_json::json!([]));

    hub.commit("acme/folder", &[("model.bin", Pattern::new(9, 100))]);
    let newer: serde_json::Value = serde_json::from_str(&hub.get("/api/models/acme/folder")).expect("JSON");
    cluster.node(1).json(&["folder", &format!("acme/folder@{}", newer["sha"].as_str().expect("a commit"))]);
    cluster.node(0).json(&["rm", &format!("acme/folder@{commit}"), "--yes"]);
    assert_eq!(fs::read_dir(folder.parent().expect("a directory")).expect("list").count(), 1);
    assert!(!folder.exists());
}

fn calls_follow_the_specification(plugin: &Plugin) {
    plugin.expect("pluginregistration.Registration/GetInfo", &[], OK, "CSIPlugin");
    plugin.expect("csi.v1.Identity/GetPluginInfo", &[], OK, "hfcache");
    plugin.expect("csi.v1.Identity/Probe", &[], OK, "\n\u{2}\u{8}\u{1}");
    plugin.expect("csi.v1.Node/NodeGetInfo", &[], OK, "gpu1");
    // The long request is still on its way when the plugin sees the method.
    for request in [Vec::new(), field(1, "a".repeat(2 << 20))] {
        plugin.expect("csi.v1.Controller/CreateVolume", &request, UNIMPLEMENTED, "");
    }
    for method in ["csi.v1.Node/NodePublishVolume", "csi.v1.Node/NodeUnpublishVolume"] {
        plugin.expect(method, &[], INVALID_ARGUMENT, "volume_id");
    }
    let model = "repo=acme/model";
    let target = plugin.publish("team/a", model, SINGLE_NODE_WRITER, OK, "");
    plugin.publish("team/a", model, SINGLE_NODE_WRITER, OK, "");
    has_model(&target);
    assert_eq!(
        fs::write(target.join("new"), "").expect_err("root writes").kind(),
        ErrorKind::ReadOnlyFilesystem
    );
    plugin.publish("team/a", model, MULTI_NODE_READER_ONLY, ALREADY_EXISTS, "");
    plugin.refuses("team/b", model, SINGLE_NODE_WRITER, FAILED_PRECONDITION, "team/a");
    plugin.unpublish("team/a", model);
    plugin.unpublish("team/a", model);
}

fn files_are_chosen(cluster: &Cluster, plugin: &Plugin, hub: &Hub) {
    for (choice, expected) in [
        ("allFormats=false", "config.json model.safetensors"),
        ("exclude=*.safetensors", "config.json pytorch_model.bin"),
        ("include=*.json,*.txt", "config.json"),
        ("", "config.json model.safetensors pytorch_model.bin"),
    ] {
        let attributes = format!("repo=acme/formats {choice}");
        let target = plugin.publish("team/chooses", &attributes, MULTI_NODE_READER_ONLY, OK, "");
        let entries = fs::read_dir(target).expect("list").flatten();
        let mut names = Vec::from_iter(entries.map(|entry| entry.file_name().display().to_string()));
        names.sort();
        assert_eq!(names.join(" "), expected);
        plugin.unpublish("team/chooses", &attributes);
    }
    let head = || {
        let about: serde_json::Value =
            serde_json::from_str(&hub.get("/api/models/acme/formats")).expect("JSON");
        format!("acme/formats@{}", about["sha"].as_str().expect("a commit"))
    };
    let old = head();
    hub.commit("acme/formats", &[("config.json", Pattern::new(9, 100))]);
    cluster.node(0).json(&["folder", &head()]);
    eventually("the pin is gone", || cluster.node(0).tell(&["rm", &old, "--yes"]).0 == Some(0));
    let folders = fs::read_dir(cluster.path(0, "hub/models--acme--formats/folders")).expect("list");
    assert_eq!(folders.count(), 1, "all folders of a commit go with it");
}

fn rules_hold(cluster: &Cluster, plugin: &Plugin, hub: &Hub) {
    let read = MULTI_NODE_READER_ONLY;
    let write = MULTI_NODE_MULTI_WRITER;
    for dir in ["data/open", "data/closed/inner"] {
        fs::create_dir_all(cluster.path(0, dir)).expect("mkdir");
    }
    fs::set_permissions(cluster.path(0, "data/closed"), fs::Permissions::from_mode(0o700)).expect("chmod");
    symlink("/etc", cluster.path(0, "data/link")).expect("symlink");
    for (pod, attributes, mode, code, words) in [
        ("other/a", "repo=acme/model", read, PERMISSION_DENIED, "repos"),
        ("team/a", "repo=acme/absent", read, NOT_FOUND, "acme/absent"),
        ("team/a", "repo=acme/model revision=absent", read, NOT_FOUND, "absent"),
        ("team/a", "rep=acme/model", read, INVALID_ARGUMENT, "rep"),
        ("team/a", "path=/", read, PERMISSION_DENIED, "read"),
        ("team/a", "path=/data", write, PERMISSION_DENIED, "readOnly"),
        ("team/a", "path=/data/../hub", read, INVALID_ARGUMENT, ".."),
        ("team/a", "path=/data/link", read, INVALID_ARGUMENT, "link"),
        ("team/a", "path=/data/closed/inner", read, PERMISSION_DENIED, "private"),
        ("team/a", "path=/data/absent create=true", read, NOT_FOUND, "does not exist"),
    ] {
        plugin.refuses(pod, attributes, mode, code, words);
    }
    assert!(fs::write(plugin.publish("team/r", "path=/data/open", read, OK, "").join("new"), "").is_err());
    let own = plugin.publish("team/w", "path=/teams/team/logs create=true warm=true", write, OK, "");
    fs::write(own.join("log"), "line").expect("write");
    assert_eq!(fs::read(cluster.path(0, "teams/team/logs/log")).expect("read"), b"line");

    hub.get("/_gate?repo=acme/gated&tokens=hf_own");
    let gated = |pod| [plugin.request(pod, "repo=acme/gated", read), map(7, "HF_TOKEN=hf_own")].concat();
    plugin.expect("csi.v1.Node/NodePublishVolume", &gated("trusted/g"), OK, "");
    has_model(&plugin.target("trusted/g"));
    plugin.expect("csi.v1.Node/NodePublishVolume", &gated("team/g"), PERMISSION_DENIED, "private or gated");

    let at = |port| (cluster.node(1).addr().ip(), port).into();
    assert_eq!(http::ask(at(8611), "GET", "/acme/model/resolve/main/config.json", "", b"").status, 403);
    assert!(
        String::from_utf8_lossy(&http::ask(at(8612), "GET", "/metrics", "", b"").body)
            .contains("hfcache_mounted 1")
    );
}

#[test]
fn pods_get_their_volumes() {
    require!(Root);
    let lab = Arc::new(Lab::new("volumes"));
    for repo in ["acme/model", "acme/folder", "acme/gated"] {
        Hub::put(&lab.dir("repos"), repo, &MODEL);
    }
    let formats = [MODEL[2], ("model.safetensors", WEIGHTS), ("pytorch_model.bin", WEIGHTS)];
    Hub::put(&lab.dir("repos"), "acme/formats", &formats);
    let hub = Hub::start(&lab.dir("repos"));
    let mut cluster = Cluster::empty(&lab, "", None);
    cluster.add_node(&["--upstream", &hub.endpoint()]);
    cluster.add_node(&["--light"]);
    let mut plugin = Plugin::start(cluster.node(1), &lab.dir("kubelet"));
    let mut checks = Checks::default();
    checks.run("folders", || folders(&cluster, &hub));
    checks.run("calls follow the specification", || calls_follow_the_specification(&plugin));
    checks.run("rules hold", || rules_hold(&cluster, &plugin, &hub));
    checks.run("files are chosen", || files_are_chosen(&cluster, &plugin, &hub));
    checks.finish();

    let model = "repo=acme/model warm=true";
    let [a, b] = ["team/a", "team/b"].map(|pod| plugin.publish(pod, model, MULTI_NODE_READER_ONLY, OK, ""));
    let (code, _, output) = cluster.node(0).tell(&["rm", "acme/model", "--yes"]);
    assert!(code == Some(1) && output.contains("pod team/a on gpu1"), "{output}");
    drop(plugin);
    has_model(&a);

    // The node makes a new mount, and the next plugin mounts the volumes again.
    cluster.node_mut(1).stop();
    plugin = Plugin::start(cluster.node(1), &lab.dir("kubelet"));
    plugin.refuses("team/c", model, MULTI_NODE_READER_ONLY, UNAVAILABLE, "not ready");
    plugin.unpublish("team/a", model);
    cluster.node_mut(1).start();
    eventually("the volume works again", || WEIGHTS.check(&b.join("model.bin")).is_ok());

    cluster.node(0).pause();
    plugin.unpublish("team/b", model);
    cluster.node(0).resume();
    eventually("the pins are gone", || cluster.node(0).tell(&["rm", "acme/model", "--yes"]).0 == Some(0));
}
