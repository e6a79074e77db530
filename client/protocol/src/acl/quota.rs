//! The resources that a quota can limit, and the text form of its amount.

/// A resource for which a client can have a quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum QuotaKind {
    /// Connections to each broker.
    Connections,
    /// Requests per second to each broker.
    Requests,
    /// Request bytes per second to each broker.
    Bytes,
    /// Leases, locks and anonymous producers.
    Leases,
    /// Bytes of all keys that the client may write, with their values.
    Keys,
    /// Stored bytes of the retained and the staged records that the client has written.
    Records,
}

impl QuotaKind {
    const ALL: [Self; 6] =
        [Self::Connections, Self::Requests, Self::Bytes, Self::Leases, Self::Keys, Self::Records];

    pub(super) fn keyword(self) -> &'static str {
        match self {
            Self::Connections => "connections",
            Self::Requests => "requests",
            Self::Bytes => "bytes",
            Self::Leases => "leases",
            Self::Keys => "keys",
            Self::Records => "records",
        }
    }

    /// Returns the suffix after the amount: `/s` for a rate.
    fn rate_suffix(self) -> &'static str {
        match self {
            Self::Requests | Self::Bytes => "/s",
            Self::Connections | Self::Leases | Self::Keys | Self::Records => "",
        }
    }

    /// Returns the units of the amount, largest first.
    fn unit_multipliers(self) -> &'static [(&'static str, u64)] {
        match self {
            Self::Connections | Self::Requests | Self::Leases => &[("", 1)],
            Self::Bytes => &[("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1000), ("", 1)],
            // Always print a byte unit, or the size would look like a number of keys or records.
            Self::Keys | Self::Records => &[("GB", 1_000_000_000), ("MB", 1_000_000), ("kB", 1000), ("B", 1)],
        }
    }

    /// Parses a quota from a keyword such as `requests` and an amount such as `1000/s`.
    pub(super) fn parse(keyword: &str, max: &str) -> Option<(Self, u64)> {
        let quota = Self::ALL.into_iter().find(|quota| quota.keyword() == keyword)?;
        let max = max.strip_suffix(quota.rate_suffix())?;
        let read = |(unit, size): &(&str, u64)| {
            let number = max.strip_suffix(unit)?;
            let is_number = number.bytes().all(|byte| byte.is_ascii_digit());
            number.parse::<u64>().ok().filter(|_| is_number)?.checked_mul(*size)
        };
        Some((quota, quota.unit_multipliers().iter().find_map(read).filter(|max| *max > 0)?))
    }

    pub(super) fn format(self, max: u64) -> String {
        let fits = |(_, size): &&(&str, u64)| max.is_multiple_of(*size);
        let (unit, size) = self.unit_multipliers().iter().find(fits).expect("the last unit is 1");
        format!("limit {}:{}{unit}{}", self.keyword(), max / size, self.rate_suffix())
    }
}
