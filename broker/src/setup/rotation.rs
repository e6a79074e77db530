//! A change of authority, while the cluster serves. Only this ends certificates whose keys were stolen.
//!
//! | round | `ca-X.pem` trusts | `ca-X.key` signs as | all certificates are signed by |
//! |---|---|---|---|
//! | before | the old one | the old one | the old one |
//! | [`Round::Trust`] | both | the old one | the old one |
//! | [`Round::Renew`] | both | the new one | the new one |
//! | [`Round::Finish`] | the new one | the new one | the new one |
//!
//! After each round the files have to get to all machines before the next round begins. So at every moment everybody
//! trusts everybody.
//!
//! The files say how far a change is: `ca-X.new.key` is there until the end of the second round, `ca-X.new.pem` until
//! that of the last one. A round that is repeated changes nothing. One that a crash has interrupted is done from its
//! beginning.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use rustls::pki_types::{CertificateDer, pem::PemObject};
use webpki::anchor_from_trusted_cert;

use super::{
    ClusterDir, Readers, SetupError, Validity,
    authority::{Authority, Kind},
    certificates::replace,
};
use crate::io::TlsError;

const BEGIN: &str = "-----BEGIN CERTIFICATE-----";
const END: &str = "-----END CERTIFICATE-----";

/// One of the three rounds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Round {
    /// Makes a new authority. Everybody is to trust it beside the old one.
    Trust,
    /// Makes new certificates for all, signed by the new authority.
    Renew,
    /// Nobody is to trust the old authority any more.
    Finish,
}

/// The certificate of an authority, and how it is written in its file.
#[derive(Clone, Debug)]
struct Trusted {
    der: CertificateDer<'static>,
    pem: String,
}

impl ClusterDir {
    /// The next round of the change of this authority. [`Round::Trust`] if none is under way.
    ///
    /// # Errors
    ///
    /// See [`SetupError`].
    pub fn next_round(&self, kind: Kind) -> Result<Round, SetupError> {
        let new = self.of(kind, "new.pem");
        if !new.exists() {
            return Ok(Round::Trust);
        }
        let new = read(&new)?;
        let trusts_new = trusted(&self.of(kind, "pem"))?.iter().any(|found| found.der == new.der);
        Ok(match self.of(kind, "new.key").exists() {
            true if !trusts_new => Round::Trust,
            true => Round::Renew,
            false => Round::Finish,
        })
    }

    /// Carries out a round, or does what is missing of it. Returns the names of the certificates that it made anew.
    ///
    /// # Errors
    ///
    /// [`SetupError::OtherRound`] if another round has to come first, and all errors of reading, signing and writing.
    pub fn rotate(&self, kind: Kind, round: Round, valid: Validity) -> Result<Vec<String>, SetupError> {
        let _alone = self.lock()?;
        let next = self.next_round(kind)?;
        match (round, next) {
            (Round::Trust, Round::Trust) => self.trust_both(kind).map(|()| Vec::new()),
            (Round::Renew, Round::Renew) => self.renew_all(kind, valid),
            (Round::Finish, Round::Finish) => self.trust_new(kind).map(|()| Vec::new()),
            // It is done already.
            (Round::Trust, Round::Renew) | (Round::Renew, Round::Finish) => Ok(Vec::new()),
            (Round::Finish, Round::Trust) => Err(SetupError::NoChange { authority: kind.name() }),
            _ => Err(SetupError::OtherRound { authority: kind.name(), next: next.name() }),
        }
    }

    fn trust_both(&self, kind: Kind) -> Result<(), SetupError> {
        let (new_pem, new_key) = (self.of(kind, "new.pem"), self.of(kind, "new.key"));
        let new = match fs::read_to_string(&new_key) {
            Ok(pem) => Authority::again(self.cluster(), kind, &pem)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => Authority::new(self.cluster(), kind)?,
            Err(source) => return Err(SetupError::Read { path: new_key, source }),
        };
        replace(&new_key, &new.key_pem(), Readers::Owner)?;
        replace(&new_pem, &new.certificate_pem(), Readers::Everybody)?;
        let both = self.of(kind, "pem");
        let text =
            trusted(&both)?.into_iter().map(|old| old.pem).collect::<String>() + &new.certificate_pem();
        replace(&both, &text, Readers::Everybody)
    }

    fn renew_all(&self, kind: Kind, valid: Validity) -> Result<Vec<String>, SetupError> {
        let (new_key, key) = (self.of(kind, "new.key"), self.of(kind, "key"));
        let names = self.certified_by(kind)?;
        self.certify_all(&names, valid, &new_key)?;
        fs::rename(&new_key, &key).map_err(|source| SetupError::Write { path: key, source })?;
        Ok(names)
    }

    fn trust_new(&self, kind: Kind) -> Result<(), SetupError> {
        let (new_pem, both) = (self.of(kind, "new.pem"), self.of(kind, "pem"));
        let new = read(&new_pem)?;
        // An authority with another name was added by hand, and is none of this change.
        let kept =
            trusted(&both)?.into_iter().filter(|found| found.der == new.der || found.name() != new.name());
        replace(&both, &kept.map(|kept| kept.pem).collect::<String>(), Readers::Everybody)?;
        fs::remove_file(&new_pem).map_err(|source| SetupError::Write { path: new_pem, source })
    }

    /// A file of this authority.
    pub(super) fn of(&self, kind: Kind, extension: &str) -> PathBuf {
        self.path().join(format!("ca-{}.{extension}", kind.name()))
    }
}

impl Round {
    /// How it is called in commands.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Trust => "trust",
            Self::Renew => "renew",
            Self::Finish => "finish",
        }
    }
}

impl Trusted {
    /// The name in the certificate. It is the same for the old and the new authority.
    fn name(&self) -> Option<Vec<u8>> {
        anchor_from_trusted_cert(&self.der).ok().map(|anchor| anchor.subject.to_vec())
    }
}

/// The authorities in a file.
fn trusted(path: &Path) -> Result<Vec<Trusted>, SetupError> {
    let text = fs::read_to_string(path);
    let text = text.map_err(|source| SetupError::Read { path: path.to_path_buf(), source })?;
    let blocks =
        text.split_inclusive(END).filter_map(|block| Some(format!("{}\n", &block[block.find(BEGIN)?..])));
    let trusted = |pem: String| match CertificateDer::from_pem_slice(pem.as_bytes()) {
        Ok(der) => Ok(Trusted { der, pem }),
        Err(source) => {
            let what = "an authority's certificate";
            Err(SetupError::Authority(TlsError::Pem { what, path: path.to_path_buf(), source }))
        }
    };
    blocks.map(trusted).collect()
}

/// The only authority in a file.
fn read(path: &Path) -> Result<Trusted, SetupError> {
    let empty = || SetupError::Authority(TlsError::Empty { path: path.to_path_buf() });
    trusted(path)?.pop().ok_or_else(empty)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;
    use crate::io::tls;

    const KIND: Kind = Kind::Peers;

    fn cluster(dir: &tempfile::TempDir) -> ClusterDir {
        let address: SocketAddr = "127.0.0.1:7400".parse().unwrap();
        ClusterDir::create(&dir.path().join("new"), &[address]).unwrap()
    }

    /// How many authorities are trusted, and whether they include those of the present certificate.
    fn trust(made: &ClusterDir) -> (usize, bool) {
        let leaf = read(&made.path().join("broker-1.pem")).unwrap().der;
        let is_trusted = tls::check_signature(&made.of(KIND, "pem"), &leaf).is_ok();
        (trusted(&made.of(KIND, "pem")).unwrap().len(), is_trusted)
    }

    #[test]
    fn at_every_moment_the_certificates_are_trusted_and_at_the_end_the_old_ones_are_not() {
        let dir = tempfile::tempdir().unwrap();
        let made = cluster(&dir);
        let old = read(&made.path().join("broker-1.pem")).unwrap().der;
        for (round, authorities) in [(Round::Trust, 2), (Round::Renew, 2), (Round::Finish, 1)] {
            assert_eq!(made.next_round(KIND).unwrap(), round);
            let renewed = made.rotate(KIND, round, Validity::default()).unwrap();
            assert_eq!(renewed.is_empty(), round != Round::Renew, "{renewed:?}");
            assert_eq!(trust(&made), (authorities, true), "after {round:?}");
            // To repeat it changes nothing.
            let files =
                || ["ca-peers.pem", "ca-peers.key", "broker-1.pem"].map(|name| made.path().join(name));
            let before = files().map(|path| fs::read(path).unwrap());
            if round != Round::Finish {
                assert_eq!(made.rotate(KIND, round, Validity::default()).unwrap(), [""; 0]);
            }
            assert_eq!(files().map(|path| fs::read(path).unwrap()), before);
        }
        assert!(tls::check_signature(&made.of(KIND, "pem"), &old).is_err());
        made.renew(&[], Validity::default()).unwrap();
        assert_eq!(trust(&made), (1, true));
        made.rotate(KIND, Round::Trust, Validity::default()).unwrap();
        assert_eq!(trust(&made), (2, true), "it can be changed again");
    }

    #[test]
    fn no_round_is_left_out() {
        let dir = tempfile::tempdir().unwrap();
        let made = cluster(&dir);
        let out_of_turn = |round| {
            matches!(made.rotate(KIND, round, Validity::default()), Err(SetupError::OtherRound { .. }))
        };
        assert!(out_of_turn(Round::Renew));
        let nothing = made.rotate(KIND, Round::Finish, Validity::default()).unwrap_err();
        assert!(
            matches!(nothing, SetupError::NoChange { .. }),
            "nobody is to think that the old one is refused"
        );
        made.rotate(KIND, Round::Trust, Validity::default()).unwrap();
        assert!(out_of_turn(Round::Finish));
        made.rotate(KIND, Round::Renew, Validity::default()).unwrap();
        assert!(out_of_turn(Round::Trust));
    }

    #[test]
    fn an_authority_that_was_added_by_hand_stays() {
        let dir = tempfile::tempdir().unwrap();
        let made = cluster(&dir);
        let path = made.of(KIND, "pem");
        let company = Authority::new(sequor_protocol::ClusterId([9; 16]), KIND).unwrap();
        fs::write(&path, fs::read_to_string(&path).unwrap() + &company.certificate_pem()).unwrap();
        for round in [Round::Trust, Round::Renew, Round::Finish] {
            made.rotate(KIND, round, Validity::default()).unwrap();
        }
        assert_eq!(trust(&made), (2, true));
        let company = company.certificate();
        assert!(trusted(&path).unwrap().iter().any(|found| found.der == company));
    }
}
