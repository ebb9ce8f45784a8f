//! Why a request has failed. Errors carry their cause, because several causes share one HTTP status.

use serde::{Deserialize, Serialize};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Cause {
    // These pass by themselves.
    /// The upstream Hub cannot be reached, or has stopped sending.
    UpstreamDown,
    /// A gateway or the cluster does not respond.
    GatewayDown,
    /// The upstream Hub or the gateway is there, but cannot answer yet.
    Busy,
    /// The rate limit of a token, or of the gateway's address, is used up.
    RateLimited,

    // An administrator has to mend these.
    RefusedCertificate,
    /// The proxy wants a name and password.
    RefusedByProxy,
    /// The proxy does not allow a host.
    DeniedByProxy,
    /// Every account that could ask has downloaded as much as the upstream Hub allows.
    AllowanceSpent,

    // The upstream Hub refuses whoever asks with this token.
    /// The Hub does not know who asks.
    UnknownToken,
    /// The Hub gives no reason, as for a token with too few rights.
    Forbidden,
    Gated,
    /// The repository does not exist, or is private.
    NoRepo,

    // These are the same for everybody.
    NoRevision,
    NoFile,
    /// The upstream Hub does not know such a question.
    NoRoute,
    /// The upstream Hub has sent something else than was asked for.
    WrongResponse,
    TooManyFiles,
    SiteRule,
    CacheFull,
    /// The commit was removed from the cache meanwhile.
    CommitRemoved,
    Other,
}

impl Cause {
    /// Whether a later attempt may succeed.
    pub const fn is_transient(self) -> bool {
        matches!(self, Self::UpstreamDown | Self::GatewayDown | Self::Busy | Self::RateLimited)
    }

    pub const fn is_wrong_set_up(self) -> bool {
        matches!(self, Self::RefusedCertificate | Self::RefusedByProxy | Self::DeniedByProxy)
    }

    /// Whether asking again is of no use, and somebody at the site may be able to help.
    pub const fn needs_contact(self) -> bool {
        self.is_wrong_set_up()
            || matches!(self, Self::AllowanceSpent | Self::Forbidden | Self::SiteRule | Self::CacheFull)
    }

    /// Whether it says nothing about what the upstream Hub has.
    pub(crate) const fn is_no_answer(self) -> bool {
        self.is_transient()
            || self.is_wrong_set_up()
            || matches!(self, Self::WrongResponse | Self::AllowanceSpent)
    }

    /// Whether this gateway cannot download anything, so that another one should try.
    pub const fn is_cut_off(self) -> bool {
        matches!(self, Self::UpstreamDown | Self::GatewayDown) || self.is_wrong_set_up()
    }

    /// Whether another token may get the repository.
    pub const fn is_refusal(self) -> bool {
        self.is_hidden() || matches!(self, Self::Forbidden)
    }

    /// Whether that refusal is certainly the Hub's, and about the repository.
    pub const fn is_hidden(self) -> bool {
        self.is_final() || matches!(self, Self::UnknownToken)
    }

    /// Whether the Hub knows who asks and says no.
    pub const fn is_final(self) -> bool {
        matches!(self, Self::Gated | Self::NoRepo)
    }

    /// What the administrator of the gateway can do.
    pub const fn advice(self) -> Option<&'static str> {
        match self {
            Self::UpstreamDown => Some("if this lasts, check hub.upstream, hub.proxy and the firewall"),
            Self::RefusedCertificate => Some("check hub.upstream, or set hub.ca to a certificate to trust"),
            Self::RefusedByProxy => Some("put the name and password into hub.proxy"),
            Self::DeniedByProxy => {
                Some("let the proxy allow all hosts of the Hub, also those of large files")
            }
            _ => None,
        }
    }
}
