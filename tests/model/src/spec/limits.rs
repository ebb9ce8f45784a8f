//! All that may go wrong for a user who asks for something sensible. Each limit quotes the sentence of
//! `docs/rare-cases.md` that states it, and a test looks for that sentence. Anything that users could not live with is
//! a fault, and must not be listed here.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    pub sentence: &'static str,
}

impl Limit {
    /// Marks a condition under which the model accepts less than a user would expect.
    pub(super) const fn applies_if(self, condition: bool) -> bool {
        condition
    }

    pub(super) const fn applies(self) -> bool {
        true
    }
}

macro_rules! limits {
    ($($name:ident $sentence:literal)*) => {
        $(pub(super) const $name: Limit = Limit { sentence: $sentence };)*
        pub const LIMITS: &[Limit] = &[$($name),*];
    };
}

limits! {
    // Faults, and calls that meet.
    RESTART "After a node has crashed, a job on the same machine can fail if it was asking for a model or uploading one at that moment."
    NO_MAJORITY "While the cluster has no majority of its voters, nothing can be written."
    CRASHED_MOVE "If a node crashes while a repository is being renamed, an old name may no longer lead to the repository."
    CRASHED_DELETE "If a node crashes during `delete_repo`, the name can stay private or gated until you repeat the call."
    CRASHED_REMOVAL "If an eviction or a change of history was interrupted and then repeated, the trash can have it as two removals, and a restore only undoes the last one."
    FAILED_CREATE "If the creation of a private repository fails, its name can stay private."
    CHANGED_MEANWHILE "An operation can fail if, while it runs, somebody renames its repository, changes who may read it, or removes commits from it."

    // The Hub.
    RATE_LIMIT "A job waits through rate limits and outages of the Hub, but it fails once its download has made no progress for the time in `hub.timeout`."
    DAMAGED_ONCE "If a file arrives damaged from the Hub, a client that is already receiving it gets an error and has to ask again."
    DAMAGED_TWICE "If a file arrives damaged twice, the gateway waits for ten minutes before it downloads that file again."
    DENIED_FILE "A program fails if it needs a file that the rules deny, even if the rest of the repository is allowed."
    NEW_AT_ONCE "When a branch moves on the Hub, clients with a cache of their own get the new commit at once, even if its files are not in the cluster yet."
    RECHECKED "A branch such as `main` can be behind the Hub, because the gateway only checks it when somebody uses it and the last check is older than `hub.recheck`."
    HUB_DECIDES "If a repository is private or gated on the Hub, you can only load it here if the Hub accepts your token and gives you access."
    OTHER_READERS "If a private repository disappears from the Hub and several users here can read it, you can only load your copy again after the Hub has refused the other users, too."
    NEW_PRIVATE "When one user downloads a new commit of a private or gated repository, its other readers only get new files when they next load it by name, and only if the Hub still gives them access."
    OTHERS_HISTORY "While the cluster has a private commit that the Hub no longer offers, no new user gets access to that repository."
    FIRST_PRIVATE "When the first private commit arrives in a repository that was gated, or that was already private or gated before an upgrade of hfcache, its other readers have to load it by name again."
    RESTORED_READERS "After a downloaded repository is restored from the trash, users who had no access to it when it was removed have to load it by name again."
    STAYS_OPEN "If somebody has made a repository public here, by importing or sharing it, the cluster adds no files to it that are private or gated on the Hub."
    HUB_HAS_NAME "In a cluster with a gateway, you cannot give a new or renamed repository a name that exists on the Hub."
    HUB_UNASKED "While the Hub does not answer, root and curators cannot create a repository under somebody else's name, or move one there."
    UPLOAD_HIDES "An uploaded repository is never updated from the Hub, even if the Hub has a repository of the same name."
    OLD_LINK "Such an alias only starts to follow the Hub if somebody uses it while the Hub still redirects that name."
    ALIAS_AS_ON_HUB "If you add an alias that agrees with a redirect on the Hub, the alias follows later changes of that redirect."

    // Bans.
    WITHDRAWN "When a model is withdrawn, the same weights are refused in every other repository, too."
    RULES "The rules of the site apply to imports, uploads and bundles as well as to downloads."

    // Paths.
    NO_SOURCE "An evicted or lost file only comes back if the Hub, or another repository that you may read, still has the same content."
    PATH_WITHOUT_TOKEN "To bring back a private or gated file, the node needs your token: either the one that your program would use, or one that you have sent to this node for that repository within the last day."
    LOST_WHILE_OPEN "A program that has a lost file open does not protect its commit from removal or eviction."
    UNPAID_REPAIR "When a lost file is replaced, and the user or group that it counted for is over quota, the new file counts towards no quota."
    GUEST_IMPORT "If you may not change a repository, you can only import it if the Hub confirms that it is public."

    // Space.
    NO_ROOM "A download, import or upload fails if eviction cannot free enough space for it, and in that case nothing is evicted."
    BRIMFUL "While the cache is completely full, for example after its quota was lowered, every change except a removal can fail until eviction has freed some space."
    RESTORE_ROOM "If the cache has no space for a commit that you restore, the commit stays in the trash, and you can try again later."
    RESERVED "Space that a transfer has reserved but not used stays reserved for up to a minute, and its repository is not evicted during that time."
    IMPORT_TWICE "Until an import is complete, it counts twice towards quotas."
    XET_LATE "An upload with Xet can run out of space after it has begun, because it counts twice until its parts are joined, and may not have reserved its space."
    XET_PARTS "If an upload with Xet does not fit, all unfinished parts of that user in that repository are removed."
    PASSED_OVER "After the Hub has refused a revision, eviction skips that revision for ten minutes."
    SLOW_CHECK "`hfcache evict` keeps a revision if the Hub takes more than 5 seconds to confirm that it still has it."
    QUOTA "A write or upload that would exceed your quota fails with \"Disk quota exceeded\"."
    OWN_TRASH "When your quota is full, your oldest files in the trash are deleted early."
    UNPAID_PIN "If a new file arrives in a pinned repository and fits the quota of none of the users who pin it, it counts towards no quota."

    // Use.
    SHARED_USE "Revisions share files, so a job that uses one revision can protect all revisions of its repository, and a file can count as open for a few seconds after it was closed."
    COPY_IS_USE "If an upload contains a file that the cluster can copy from another repository, that counts as a use of the other repository."
    HOLD "If somebody has run `hfcache pin --hold`, the branch stays at its commit for all users."

    // Names and rights.
    UNKNOWN_USER "If the node has not seen you in that time, changes that depend on your name or your groups fail until the service is back."
    NOT_IN_VIEW "If the cache has no weights of a model, the model only appears in the views of the users who have asked for one of its files."
    RESTRICTED_NAME "When a private or gated repository is removed or evicted, its empty directory stays, so that it has the same readers when it returns."
    EMPTY_DIRECTORY "A failed download can leave an empty directory behind, and until root deletes it, its name cannot be used for an alias or a renamed repository."
    ONLY_READERS "Nobody can change a repository that they may not read, not even a curator."
    ONLY_RM "If you may not change a repository, you can only remove your private downloads from it, and only with `hfcache rm`."
    PARTIAL_DOWNLOAD "You can only upload to a downloaded repository if all of its files are in the cluster, and `permanently_delete_lfs_files` only works on uploaded commits whose other files are stored."
    TAG_FIRST "If a tag and a branch have the same name, that name means the tag, and you have to call the branch `refs/heads/NAME`."
    SHORT_OFFLINE "With `HF_HUB_OFFLINE=1`, all other branches are only found by their short name, without `refs/heads/`."

    // The trash.
    NEW_READERS "A restore can be refused if the readers of the repository have changed since the removal."
    MOVED_TRASH "Commits that were removed before their repository was renamed cannot be restored under the new name."
    LEFT_OUT "A backup leaves out the content of public commits that are not pinned, if the Hub still had them when it was last asked."
}
