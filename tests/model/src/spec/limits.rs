//! All that may go wrong for a user who asks for something sensible. Each limit quotes the sentence of the users'
//! manual that states it, and a test looks for that sentence. What users could not live with is no limit, but a
//! fault.

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// A file in `docs`.
    pub page: &'static str,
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
    ($($name:ident $page:literal $sentence:literal)*) => {
        $(pub(super) const $name: Limit = Limit { page: $page, sentence: $sentence };)*
        pub const LIMITS: &[Limit] = &[$($name),*];
    };
}

limits! {
    // Faults, and calls that meet.
    RESTART "limits.md" "After a crash, a job on the same machine that is just asking for a model, or uploading one, can fail."
    NO_MAJORITY "limits.md" "Without one, nothing can be written"
    CRASHED_MOVE "limits.md" "If a node crashes in the middle of a move, an old name may no longer lead to the repository"
    CRASHED_DELETE "limits.md" "If a node crashes during `delete_repo`, a private or gated name may stay restricted"
    CRASHED_REMOVAL "limits.md" "If a removal was interrupted and repeated, a restore may bring back only a part of it."
    FAILED_CREATE "limits.md" "If the creation of a private repository fails, its name may stay private."
    CHANGED_MEANWHILE "limits.md" "A call can fail if somebody removes commits of its repository, or changes its name or its readers, before the call has ended."

    // The Hub.
    RATE_LIMIT "gateway.md" "They fail with the reason once there has been no progress for `hub.timeout`."
    DAMAGED_ONCE "limits.md" "A client that receives a file while it arrives damaged gets an error, and has to ask again."
    DAMAGED_TWICE "gateway.md" "If it arrives damaged twice, the gateway refuses it for ten minutes before it tries again."
    DENIED_FILE "gateway.md" "Programs that need a denied file fail"
    NEW_AT_ONCE "gateway.md" "Clients with a cache of their own get the new commit at once."
    RECHECKED "gateway.md" "A branch such as `main` is checked again when somebody uses it after `hub.recheck`."
    HUB_DECIDES "limits.md" "A download that the Hub restricts is only for users whom the Hub admits with a valid token."
    OTHER_READERS "gateway.md" "So if other users here can read it, you only get it back once the Hub has refused them, too."
    NEW_PRIVATE "gateway.md" "Other readers get the new files of a private repository when they next load it by name, if the Hub still admits them."
    OTHERS_HISTORY "gateway.md" "While the cluster has a private commit that the Hub no longer offers, the repository stays closed to new readers."
    FIRST_PRIVATE "limits.md" "When a private commit arrives in a download that was gated, or that an earlier release has closed, its other readers have to ask for it again."
    RESTORED_READERS "limits.md" "After a restore, so do those who were not admitted at the time of the removal."
    STAYS_OPEN "limits.md" "A repository that is open here because somebody has imported or opened it gets no files that the Hub restricts."
    HUB_HAS_NAME "uploads.md" "With a gateway, you cannot create a repository under a name that the Hub has, nor move one there."
    UPLOAD_HIDES "gateway.md" "Uploaded repositories stay as they are, even if the Hub has one of the same name."
    OLD_LINK "limits.md" "An old name that an earlier release has added only follows the Hub if somebody uses it while the Hub still redirects it."
    ALIAS_AS_ON_HUB "limits.md" "An alias that agrees with a redirect of the Hub follows the Hub from then on, too."

    // Bans.
    WITHDRAWN "withdrawing.md" "Its weights are closed under every other name, too."
    RULES "withdrawing.md" "The rules hold for downloads, imports, uploads and bundles alike."

    // Paths.
    NO_SOURCE "limits.md" "An evicted or lost file only comes back while the Hub, or another repository that you may read, has the same content."
    PATH_WITHOUT_TOKEN "limits.md" "What the Hub restricts also needs your token: the one that your program would use, or one that you have sent to this node for that repository within a day."
    LOST_WHILE_OPEN "limits.md" "A program that has it open does not keep its commit from being removed or evicted."
    UNPAID_REPAIR "limits.md" "If its payer is over their quota by then, the replacement counts for nobody."
    GUEST_IMPORT "limits.md" "Without the right to change a repository, users can only import what the Hub confirms to be public."

    // Space.
    NO_ROOM "space.md" "Otherwise they fail, and nothing is evicted"
    BRIMFUL "limits.md" "While the cache is completely full, as after its quota was lowered, any change but a removal can fail until eviction has made room."
    RESTORE_ROOM "users.md" "If the cache has no room for a commit, it stays in the trash, and you can repeat the command later."
    RESERVED "limits.md" "The space that a transfer has reserved and not used stays taken for up to a minute, and its repository is not evicted meanwhile."
    IMPORT_TWICE "limits.md" "An import counts twice for quotas until it is complete."
    XET_LATE "space.md" "An upload with Xet can fail late, too."
    XET_PARTS "space.md" "If it does not fit, it says why, and all of that user's unfinished parts in the repository are removed."
    PASSED_OVER "limits.md" "Eviction passes over a revision for ten minutes after the Hub has refused it."
    SLOW_CHECK "limits.md" "`hfcache evict` keeps a revision if the Hub takes more than 5 seconds to confirm it."
    QUOTA "users.md" "Writing beyond a limit fails with \"Disk quota exceeded\"."
    OWN_TRASH "users.md" "your oldest trash is deleted when you need the space"
    UNPAID_PIN "operations.md" "If a later file fits the quota of none of these users, it counts for nobody"

    // Use.
    SHARED_USE "limits.md" "Revisions share files, so the use of one can keep all revisions of its repository, and a file can seem open for a few seconds after it was closed."
    COPY_IS_USE "limits.md" "An upload counts as a use of each repository from which the cluster copies one of its files."
    HOLD "users.md" "`hfcache pin --hold` also keeps the branch at its commit, for everybody."

    // Names and rights.
    UNKNOWN_USER "users.md" "If it has not seen a user in that time, changes that need their name or their groups fail until the service is back."
    NOT_IN_VIEW "tools.md" "A model of which no weights are here is only in the views of those who have asked for one of its files."
    TEMPORARY_NAME "tools.md" "Only Python's `tempfile` may create a name of `tmp` and eight characters at the top"
    RESTRICTED_NAME "security.md" "So `hfcache rm` and eviction keep the empty directory, and the model is restricted again when it returns."
    EMPTY_DIRECTORY "limits.md" "A failed download can leave an empty directory, whose name no move or alias can take until root deletes it."
    ONLY_READERS "limits.md" "Not even a curator can change a repository that they may not read."
    ONLY_RM "limits.md" "Without the right to change a repository, users can only remove its private downloads, with `hfcache rm`."
    PARTIAL_DOWNLOAD "limits.md" "A download only accepts uploads if all its files are in the cluster, and `permanently_delete_lfs_files` only rewrites uploads."
    TAG_FIRST "limits.md" "If a tag and a branch have one name, it means the tag, and the branch is `refs/heads/NAME`."
    SHORT_OFFLINE "limits.md" "With `HF_HUB_OFFLINE=1`, any other branch is only found by its short name."

    // The trash.
    NEW_READERS "limits.md" "A restore can be refused if the readers of the repository have changed since the removal."
    MOVED_TRASH "limits.md" "Commits that were removed before a move cannot be restored under the new name."
    LEFT_OUT "bundles.md" "if the Hub had them at its last answer"
}
