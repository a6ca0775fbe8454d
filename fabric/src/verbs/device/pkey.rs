//! P_Keys (partition keys). Two ports can communicate only if they share a partition.

use std::fmt;
use std::str::FromStr;

use crate::Unusable;

/// A P_Key: a 15-bit partition number and a top bit for full membership.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Pkey(pub u16);

impl Pkey {
    /// The partition number; 0 is invalid.
    pub fn partition(self) -> u16 {
        self.0 & 0x7fff
    }

    fn is_full(self) -> bool {
        self.0 & 0x8000 != 0
    }
}

/// Formats in the conventional hexadecimal form, such as `0x8001`.
impl fmt::Display for Pkey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:#06x}", self.0)
    }
}

impl fmt::Debug for Pkey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl FromStr for Pkey {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // The prefix is required, because 8001 could be decimal or hexadecimal.
        let digits = text.strip_prefix("0x").or_else(|| text.strip_prefix("0X"));
        let number = digits.filter(|digits| !digits.starts_with('+')).and_then(|d| u16::from_str_radix(d, 16).ok());
        let pkey = number.map(Self).filter(|pkey| pkey.partition() != 0);
        pkey.ok_or_else(|| format!("invalid P_Key `{text}`: expected a hexadecimal value from 0x0001 to 0xffff"))
    }
}

/// Returns the index in the port's P_Key table for `wanted`, or 0 (the default partition) for `None`. Prefers a
/// full-member entry, because two limited members cannot communicate.
pub fn select(table: &[Pkey], wanted: Option<Pkey>) -> Result<u16, Unusable> {
    let Some(wanted) = wanted else { return Ok(0) };
    let entries = (0..=u16::MAX).zip(table).filter(|(_, pkey)| pkey.partition() == wanted.partition());
    let best = entries.min_by_key(|(index, pkey)| (!pkey.is_full(), *index));
    best.map(|(index, _)| index)
        .ok_or_else(|| {
            let available: Vec<String> = used(table).map(|pkey| pkey.to_string()).collect();
            format!("the port is not in partition {wanted}; its P_Keys: {}", available.join(", "))
        })
        .map_err(Unusable)
}

/// The non-empty entries of a P_Key table.
pub fn used(table: &[Pkey]) -> impl Iterator<Item = Pkey> {
    table.iter().copied().filter(|pkey| pkey.partition() != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pkey_parses_and_prints_as_prefixed_hex() {
        assert_eq!("0x8001".parse(), Ok(Pkey(0x8001)));
        assert_eq!("0X1".parse(), Ok(Pkey(1)));
        assert_eq!((Pkey(0x8001).to_string(), Pkey(1).to_string()), ("0x8001".into(), "0x0001".into()));
        for wrong in ["", "0x", "8001", "0x+1", "0x18001", "0xg", "0x0", "0x8000", "-1"] {
            assert!(wrong.parse::<Pkey>().is_err_and(|why| why.contains("hexadecimal")), "{wrong}");
        }
    }

    #[test]
    fn selection_matches_the_partition_and_prefers_full_members() {
        let table = [0xffff, 0, 0x0001, 0x8002, 0x8001, 0x8001].map(Pkey);
        assert_eq!(select(&table, None), Ok(0));
        assert_eq!(select(&table, Some(Pkey(1))), Ok(4));
        assert_eq!(select(&table, Some(Pkey(0x8001))), Ok(4));
        assert_eq!(select(&table[..4], Some(Pkey(0x8001))), Ok(2), "a limited member");
        assert_eq!(select(&table, Some(Pkey(0x7fff))), Ok(0));
        let why = select(&table[..2], Some(Pkey(0x8003))).unwrap_err();
        assert_eq!(why, "the port is not in partition 0x8003; its P_Keys: 0xffff".into());
        assert_eq!(select(&[], None), Ok(0), "the default index needs no table");
    }
}
