//! Address prefixes.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;

/// An address prefix without host bits. A single address has the full length, and is printed without it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Prefix(IpNet);

/// Why a text is not a prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PrefixError {
    /// Neither an IPv4 nor an IPv6 address.
    #[error("is not an address")]
    Address,
    /// The part after the slash is not a number, or too large for the address family.
    #[error("has a prefix length that is not 0 to {0}")]
    Length(u8),
    /// Host bits are set. Holds the prefix without them, which was probably meant.
    #[error("has bits set after its prefix length")]
    HostBits(Prefix),
}

impl Prefix {
    /// Returns the prefix of `length` bits that contains `address`. `length` is limited to that of the address family.
    pub fn around(address: IpAddr, length: u8) -> Self {
        Self(IpNet::new(address, length).map_or(address.into(), |net| net.trunc()))
    }

    pub fn address(&self) -> IpAddr {
        self.0.addr()
    }

    /// Length in bits.
    pub fn length(&self) -> u8 {
        self.0.prefix_len()
    }

    /// Whether this is a single address.
    pub fn is_single(&self) -> bool {
        self.0.prefix_len() == self.0.max_prefix_len()
    }

    /// Returns whether `address` is in the prefix. An address of the other family is not.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.contains(&address)
    }

    /// Returns whether the prefixes have an address in common.
    pub(crate) fn overlaps(&self, other: Self) -> bool {
        self.contains(other.address()) || other.contains(self.address())
    }
}

impl From<IpAddr> for Prefix {
    fn from(address: IpAddr) -> Self {
        Self(address.into())
    }
}

impl FromStr for Prefix {
    type Err = PrefixError;

    /// Unlike the parser of `IpNet`, this one accepts a bare address, rejects host bits, and says what is wrong.
    fn from_str(text: &str) -> Result<Self, PrefixError> {
        let (address, length) = match text.split_once('/') {
            Some((address, length)) => (address, Some(length)),
            None => (text, None),
        };
        let address: IpAddr = address.parse().map_err(|_| PrefixError::Address)?;
        let full = IpNet::from(address).max_prefix_len();
        let length = match length {
            None => full,
            Some(digits) => digits.parse().ok().filter(|&length| length <= full).ok_or(PrefixError::Length(full))?,
        };
        let prefix = Self::around(address, length);
        if prefix.address() == address { Ok(prefix) } else { Err(PrefixError::HostBits(prefix)) }
    }
}

impl fmt::Display for Prefix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.is_single() { self.address().fmt(f) } else { write!(f, "{}", self.0) }
    }
}
