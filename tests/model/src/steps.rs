//! The words of a history. There are few of each kind, so that they collide.

use aws_lc_rs::digest::{SHA1_FOR_LEGACY_USE_ONLY, SHA256, digest};
use data_encoding::HEXLOWER;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::sync::LazyLock;

/// Somebody does something on a node, usually to a repository.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step(pub Who, pub Node, pub Name, pub Op);

pub fn has_gateway(history: &[Step]) -> bool {
    history.iter().all(|step| step.3 != Op::Isolate)
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Op {
    // Calls of `huggingface_hub`.
    /// With a wish whether it is private.
    Create(Option<bool>),
    Commit(Ref, Changes, Via),
    /// Sends the large files of a commit to `main`. The client only goes on at `Finish`.
    Send(Changes),
    Finish,
    /// Commits the weights that `main` of another repository has, without sending them.
    CopyFrom(Name),
    Branch(Ref, Rev),
    /// `emptyBranch` of the client in JavaScript.
    EmptyBranch(Ref),
    Tag(Ref, Rev),
    DeleteBranch(Ref),
    DeleteTag(Ref),
    Squash(Ref),
    /// `permanently_delete_lfs_files`, for the weights of a revision.
    Purge(Rev),
    Move(Name),
    Delete,
    Private(bool),
    Gate(Option<Approval>),
    Ask,
    Accept(Who),
    Reject(Who),
    ListRequests,

    // Commands.
    /// Imports a commit of the Hub's repository of this name, or one with these files if it has none.
    Import(Changes),
    /// Root adds the same as the branch `by-name`, maybe for one user alone. Stored imports have that branch, but no
    /// command makes it, so real nodes skip this step.
    MoveIn(Changes, Option<Who>),
    /// Without a revision, the whole repository.
    Remove(Option<Rev>),
    Evict(Rev),
    Prune(usize),
    /// The last removal, or the commit with this number among those that were removed.
    Restore(Option<usize>),
    EmptyTrash,
    Pin(Option<Rev>),
    Hold(Ref),
    Unpin,
    /// Lets a colleague read it, or takes that back.
    Share(Who, bool),
    /// Gives the repository this other name.
    Alias(Name),
    /// Root saves a backup, loses the repository with its trash, and imports the backup.
    Recover,
    Withdraw,
    Reinstate,

    // Jobs.
    Load(Rev, File, Interface),
    /// Lists the directory of a file, and asks for its size, as `ls -lL` does.
    Look(Rev, File),
    /// The user puts the present commit of a name into their lock file, and drops the lines of other repositories.
    Lock(Ref),
    /// A load by a job with the user's lock file.
    Locked(Rev, File, Interface),
    /// A load by a worker of that job. It has the path of the job's cache, and none of its other variables.
    Worker(Rev, File),
    /// Keeps a file open, or receives it slowly, until this user's `Close`.
    Open(Rev, File, Interface),
    Close,
    /// Writes a file in the user's view.
    Write(Place),

    // The upstream Hub.
    Publish(Changes),
    Allow(Access),
    /// Forgets all commits but so many of the newest.
    Forget(usize),
    /// Gives the repository this name, and redirects the old one until somebody publishes under it.
    Rename(Name),
    /// For two minutes, it takes long to confirm a commit to the site, as if that had very many files.
    Slow,
    /// Damages its next transfer, if that begins soon.
    Damage,
    /// Breaks off its next transfer.
    Break,
    /// Is silent before its next transfer, like a mirror that fetches the file first. Only scripts use this.
    Stall,
    /// The user gets a new token of this kind.
    Token(Token),
    /// The token of the site becomes one of this kind.
    SiteToken(Token),
    /// A rate limit is used up for a minute.
    Limit(Spender),
    /// The account of the site may download no more large files.
    Spend,

    // The administrator. Sizes are numbers of large files.
    Quota(Option<u64>),
    Capacity(Option<u64>),
    Policy(Policy),
    /// The repository and the file that the rules of the cluster deny.
    Deny(Option<Name>, Option<File>),
    Compress,
    /// Whether the directory service answers. The nodes remember nothing of it.
    Directory(bool),
    /// The weights of a revision cannot be read, and the cache tries to replace them.
    Lose(Rev),
    /// The disks with all that was lost are back.
    Reconnect,
    /// A history with this step has no gateway.
    Isolate,
    /// All nodes restart, and find the cache as the last release would have left it.
    Upgrade,

    /// So many seconds pass.
    Wait(u64),
    /// The next two steps overlap. The second begins so many milliseconds after the first.
    Overlap(u64),
    /// The node loses power so many milliseconds into the next step.
    Crash(u64),
    /// One of two gateways does. A history with this step has two, on nodes of their own.
    Kill(usize, u64),
    /// No gateway answers during the first so many milliseconds of the next step.
    Mute(u64),
    /// The light member is cut off during the next step, if that is a load by path.
    Cut,
}

impl Op {
    /// Whether the name in its step means nothing.
    pub const fn is_for_all_repos(&self) -> bool {
        self.is_setting()
            || self.is_modifier()
            || matches!(self, Self::Finish | Self::Close | Self::EmptyTrash | Self::Compress | Self::Wait(_))
            || matches!(self, Self::Damage | Self::Break | Self::Stall | Self::Upgrade | Self::Reconnect)
    }

    pub const fn is_setting(&self) -> bool {
        matches!(self, Self::Quota(_) | Self::Capacity(_) | Self::Policy(_) | Self::Deny(..) | Self::Isolate)
            || matches!(self, Self::Token(_) | Self::SiteToken(_) | Self::Limit(_) | Self::Spend | Self::Slow)
            || matches!(self, Self::Directory(_))
    }

    pub const fn asks_hub(&self) -> bool {
        matches!(self, Self::Load(_, _, interface) if interface.is_online()) || matches!(self, Self::Lose(_))
    }

    /// Whether it can depend on what a user or a group is called.
    pub const fn needs_names(&self) -> bool {
        !self.is_setting()
            && !matches!(
                self,
                Self::Load(..) | Self::Look(..) | Self::Open(..) | Self::Close | Self::Write(_)
            )
            && !matches!(self, Self::Withdraw | Self::Reinstate | Self::Unpin | Self::Wait(_))
    }

    pub const fn removes(&self) -> bool {
        matches!(
            self,
            Self::Remove(_)
                | Self::Evict(_)
                | Self::Delete
                | Self::Prune(_)
                | Self::Squash(_)
                | Self::Purge(_)
        )
    }

    /// Whether it only says how the next steps run.
    pub const fn is_modifier(&self) -> bool {
        matches!(self, Self::Overlap(_) | Self::Crash(_) | Self::Kill(..) | Self::Mute(_) | Self::Cut)
    }

    pub const fn is_upstream(&self) -> bool {
        matches!(
            self,
            Self::Publish(_) | Self::Allow(_) | Self::Forget(_) | Self::Damage | Self::Break | Self::Stall
        ) || matches!(
            self,
            Self::Rename(_) | Self::Slow | Self::Token(_) | Self::SiteToken(_) | Self::Limit(_) | Self::Spend
        )
    }

    /// Its name, without the values.
    pub fn kind(&self) -> String {
        format!("{self:?}").split('(').next().unwrap_or_default().to_owned()
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Who {
    Alice,
    Bob,
    Carol,
    Curator,
    Root,
}

pub const STAFF: u32 = 100;
pub const LAB: u32 = 200;
pub const CURATORS: u32 = 300;

impl Who {
    pub const ALL: [Self; 5] = [Self::Alice, Self::Bob, Self::Carol, Self::Curator, Self::Root];

    pub const fn login(self) -> &'static str {
        ["alice", "bob", "carol", "curator", "root"][self as usize]
    }

    pub const fn uid(self) -> u32 {
        [1001, 1002, 1003, 1004, 0][self as usize]
    }

    /// Whether each of their programs has their token. The others only give it to clients of the Hub.
    pub const fn is_logged_in(self) -> bool {
        matches!(self, Self::Alice | Self::Curator)
    }

    /// The primary one first.
    pub const fn groups(self) -> &'static [u32] {
        match self {
            Self::Alice => &[STAFF, LAB],
            Self::Bob => &[101, LAB],
            Self::Carol => &[STAFF],
            Self::Curator => &[102, CURATORS],
            Self::Root => &[0],
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Node {
    /// It is also the gateway, unless there are two.
    Replica,
    Light,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Name {
    AliceM,
    LabM,
    LabOdd,
    OrgM,
    OrgN,
}

impl Name {
    pub const ALL: [Self; 5] = [Self::AliceM, Self::LabM, Self::LabOdd, Self::OrgM, Self::OrgN];

    pub const fn text(self) -> &'static str {
        ["alice/m", "lab/m", "lab/Tree.v-2_", "org/m", "org/n"][self as usize]
    }

    pub fn namespace(self) -> &'static str {
        self.text().split('/').next().unwrap_or_default()
    }

    pub fn user(self) -> Option<Who> {
        Who::ALL.into_iter().find(|who| who.login() == self.namespace())
    }

    pub fn group(self) -> Option<u32> {
        (self.namespace() == "lab").then_some(LAB)
    }

    pub fn directory(self) -> String {
        format!("models--{}", self.text().replace('/', "--"))
    }
}

/// The name of a branch or tag.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Ref {
    Main,
    Dev,
    Nested,
    Digit,
    /// It looks like an abbreviated commit.
    Hex,
    Pull,
    HeadsMain,
    HeadsDev,
    TagsDev,
}

/// The long names of branches and tags begin with these.
pub const HEADS: &str = "refs/heads/";
pub const TAGS: &str = "refs/tags/";

impl Ref {
    pub const fn text(self) -> &'static str {
        [
            "main",
            "dev",
            "dev/v1",
            "3",
            "abcdef0",
            "refs/pr/1",
            "refs/heads/main",
            "refs/heads/dev",
            "refs/tags/dev",
        ][self as usize]
    }

    pub const fn is_long(self) -> bool {
        matches!(self, Self::HeadsMain | Self::HeadsDev | Self::TagsDev)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Rev {
    Named(Ref),
    /// The commit that is so many behind the newest of the repository.
    Back(usize),
    /// One of the commits that were evicted or removed.
    Gone(usize),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum File {
    Config,
    Secret,
    Odd,
    /// Its name has control characters.
    Escape,
    Weights,
    /// No gateway may download it.
    Pickle,
}

/// How many different contents each file can have.
pub const VERSIONS: u8 = 4;
/// The size of large files.
pub const LARGE: u64 = 120 << 10;

/// A quota for so many large files, and the small ones around them.
pub const fn room_for(files: u64) -> u64 {
    files * LARGE + LARGE / 2
}

/// Files with the versions of their content.
pub type Files = BTreeMap<File, u8>;
/// A file without a version is deleted.
pub type Changes = Vec<(File, Option<u8>)>;

impl File {
    pub const ALL: [Self; 6] =
        [Self::Config, Self::Secret, Self::Odd, Self::Escape, Self::Weights, Self::Pickle];

    pub const fn path(self) -> &'static str {
        ["config.json", ".env", "a b/ü#1%.txt", "x\n\x1b[2J", "model.safetensors", "pytorch_model.bin"]
            [self as usize]
    }

    pub const fn is_large(self) -> bool {
        matches!(self, Self::Weights | Self::Pickle)
    }

    pub fn content(self, version: u8) -> &'static Content {
        static ALL: LazyLock<Vec<Vec<Content>>> = LazyLock::new(|| {
            File::ALL.map(|file| (0..VERSIONS).map(|version| Content::new(file, version)).collect()).into()
        });
        &ALL[self as usize][usize::from(version)]
    }

    /// The file and version that a blob with this name has.
    pub fn with_hash(hash: &str) -> Option<(Self, u8)> {
        let mut all =
            Self::ALL.into_iter().flat_map(|file| (0..VERSIONS).map(move |version| (file, version)));
        all.find(|(file, version)| file.content(*version).hash == hash)
    }
}

pub struct Content {
    pub bytes: Vec<u8>,
    /// As on the Hub: the sha256 of a large file, or else its id in git.
    pub hash: String,
}

impl Content {
    fn new(file: File, version: u8) -> Self {
        let line = format!("version {version} of {file:?}\n").into_bytes();
        if !file.is_large() {
            return Self { hash: git_id(&line), bytes: line };
        }
        let mut bytes = line.repeat(LARGE as usize / line.len() + 1);
        bytes.truncate(LARGE as usize);
        // That makes it a binary file for git.
        bytes[line.len()] = 0;
        Self { hash: HEXLOWER.encode(digest(&SHA256, &bytes).as_ref()), bytes }
    }
}

pub fn git_id(bytes: &[u8]) -> String {
    let object = [format!("blob {}\0", bytes.len()).as_bytes(), bytes].concat();
    HEXLOWER.encode(digest(&SHA1_FOR_LEGACY_USE_ONLY, &object).as_ref())
}

pub fn changed(mut files: Files, changes: &Changes) -> Files {
    for (file, version) in changes {
        match version {
            Some(version) => files.insert(*file, *version),
            None => files.remove(file),
        };
    }
    files
}

/// How a commit arrives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Via {
    Lfs,
    Xet,
    PullRequest,
    /// Its large files have come with `Send`.
    Sent,
}

/// How a program gets at a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Interface {
    Endpoint,
    /// It asks the endpoint for [`RANGE`] only.
    Range,
    /// It asks the endpoint about the file, and reads it in its view.
    Job,
    /// It runs `hfcache pull --include` for the file, and reads it in the mount.
    Pull,
    /// It reads in its view without asking.
    View,
    Mount,
    /// It uses a path that it has saved, whose file may have to be downloaded.
    Path(Way),
}

/// Where a path leads through.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Way {
    View,
    Mount,
    /// That of `hfcache folder`, which makes it if all files are there.
    Folder,
    ByName,
}

/// The branch of an imported folder.
pub const BY_NAME: &str = "by-name";

pub const RANGE: std::ops::Range<usize> = 3..11;

impl Interface {
    pub const fn is_online(self) -> bool {
        !matches!(self, Self::View | Self::Mount)
    }

    /// `None` unless it only uses the mount.
    pub const fn way(self) -> Option<Way> {
        match self {
            Self::View => Some(Way::View),
            Self::Mount => Some(Way::Mount),
            Self::Path(way) => Some(way),
            _ => None,
        }
    }
}

/// Where a program writes in its view.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Place {
    /// Over `config.json` of `main`.
    Published,
    /// Beside the files of `main`.
    Snapshot,
    /// Beside the repositories, under a name like that of a temporary file.
    Top,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Approval {
    Auto,
    Manual,
}

/// Who may download a repository from the upstream Hub.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Access {
    #[default]
    Public,
    Gated(Who, Who),
    /// It is private there.
    Hidden(Who, Who),
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Token {
    #[default]
    Good,
    /// It lacks the permission to read gated repositories.
    Narrow,
    /// It has expired or was revoked.
    Invalid,
}

/// Whose rate limit it is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Spender {
    User(Who),
    Site,
    /// Requests without a token count for the address of the gateways.
    Address,
}

/// The values of `hfcache managed set --evict`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Policy {
    Nothing,
    #[default]
    Downloads,
    Imports,
    All,
}
