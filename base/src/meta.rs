//! Namespace types: attributes, content, operations, replies, changes.
//!
//! [`Op`] and [`Reply`], with everything in them, are the language of the Raft log: all members must
//! understand it, also while some run an older program. So these types never change; the two enums only get
//! new variants at their end.

mod attr;
mod change;
mod content;
mod cookie;
mod lock;
mod op;
mod share;
mod status;
mod trash;
mod usage;
mod xattr;

pub use attr::{Attr, DirEntry, DirName, FileKind, Presence, SET_GID, SetAttr, SetTime, Timestamp};
pub use change::{Applied, Change};
pub use content::{ChunkLengths, ChunkRef, Content, Extent, FillTarget, NewLink, Piece};
pub use cookie::name_cookie;
pub use lock::{Lock, LockHolder, LockKind, LockReply};
pub use op::{
    Command, Journal, JournalEntry, NewNode, Op, OpEffect, OpInfo, RenameMode, Reply, Token, TokenUse,
};
pub use share::Share;
pub use status::{RaftStatus, Session, SharedMap, Totals};
pub use trash::{TrashId, Trashed};
pub use usage::{Limit, Payer, Quota, Rate, Subject, Usage};
pub use xattr::{XATTR_CAPABILITY, XattrMode, XattrSpace};
