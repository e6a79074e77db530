//! What is wrong with a certificate, in the words of who has to mend it.
//!
//! TLS tells the other end a number that stands for several flaws. QUIC adds a text for people, which is that of
//! rustls. So the flaw is read from this text, on both sides. A text that nobody knows is shown as it is.

use std::fmt;

/// A flaw that a person can mend.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Flaw {
    /// None was shown.
    Missing,
    /// Its last day is over.
    Expired,
    /// Its first day has not come.
    NotYetValid,
    /// An authority signed it that is not trusted.
    OtherAuthority,
    /// It may sign others, so it cannot be that of a broker or a client.
    IsAuthority,
    /// Its extended key usage does not allow what it is used for.
    OtherUse,
    /// It is not that of a client, and was shown by one.
    OtherRole,
}

/// What rustls says, and what it means.
const SAID: [(&str, Flaw); 9] = [
    ("sent no certificates", Flaw::Missing),
    ("not valid yet", Flaw::NotYetValid),
    ("NotValidYet", Flaw::NotYetValid),
    ("expired", Flaw::Expired),
    ("Expired", Flaw::Expired),
    ("UnknownIssuer", Flaw::OtherAuthority),
    ("BadSignature", Flaw::OtherAuthority),
    ("CaUsedAsEndEntity", Flaw::IsAuthority),
    ("extended key usage", Flaw::OtherUse),
];

impl Flaw {
    /// The flaw that this text of rustls is about.
    #[must_use]
    pub fn in_text(text: &str) -> Option<Self> {
        SAID.iter().find(|(said, _)| text.contains(said)).map(|(_, flaw)| *flaw)
    }
}

impl fmt::Display for Flaw {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Missing => "no certificate was shown",
            Self::Expired => "it has expired; `sequor certs renew` makes another one",
            Self::NotYetValid => "it is not valid yet; is the clock of one of the two machines wrong?",
            Self::OtherAuthority => {
                "another authority has signed it; it belongs to another cluster, or the authority was changed since"
            }
            Self::IsAuthority => "it is an authority's (CA:TRUE); `sequor certs` makes one that is not",
            Self::OtherUse => {
                "its extended key usage does not allow this; a client needs clientAuth, a broker serverAuth too"
            }
            Self::OtherRole => {
                "the authority of clients has not signed it; it is a broker's, or the authority was changed since"
            }
        })
    }
}
