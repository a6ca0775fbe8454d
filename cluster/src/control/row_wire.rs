//! The encoding of a ledger row.
//!
//! The size of a row decides how many datagrams a gossip round takes. The fields that only updates and swaps use
//! therefore share one tag, so that they add a single byte to the row of an instance that does neither.

use distkv_kv::rblock::InstanceId;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::residency_row::ResidencyRow;
use super::row::{Row, UpdateRow};

/// A row's `updates`, `profile.parent` and `residency`, or `None` if it has none of them.
type OptionalFields<R> = Option<(Option<UpdateRow>, Option<InstanceId>, Option<R>)>;

#[derive(Serialize)]
struct Sent<'a>(#[serde(with = "Row")] &'a Row, OptionalFields<&'a ResidencyRow>);

#[derive(Deserialize)]
struct Received(#[serde(with = "Row")] Row, OptionalFields<Box<ResidencyRow>>);

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let fields = (self.updates, self.profile.parent, self.residency.as_deref());
        Sent(self, (!matches!(fields, (None, None, None))).then_some(fields)).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Row {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Received(mut row, fields) = Received::deserialize(deserializer)?;
        (row.updates, row.profile.parent, row.residency) = fields.unwrap_or_default();
        Ok(row)
    }
}
