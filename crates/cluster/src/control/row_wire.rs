//! The encoding of a ledger row.
//!
//! The size of a row decides how many datagrams a gossip round takes. The fields that only some members use therefore
//! share one tag, so that they add a single byte to the row of a member that needs none of them.

use std::num::NonZeroU16;

use distkv_codec::at_most;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::authority::Proof;
use super::residency_row::{ResidencyRow, SeatOf, SeatRow};
use super::row::{GuestRow, ListingRow, MAX_GUESTS, OtherModels, Row, UpdateRow};

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct OptionalFields {
    updates: Option<UpdateRow>,
    is_unloading: bool,
    residency: Option<Box<ResidencyRow>>,
    seat: Option<SeatRow>,
    seat_of: Option<SeatOf>,
    #[serde(deserialize_with = "at_most::<MAX_GUESTS, _, _>")]
    guests: Vec<GuestRow>,
    is_isolated: bool,
    is_recalling: bool,
    index_span: Option<NonZeroU16>,
    listing: Option<ListingRow>,
    clear_proof: Option<Proof>,
}

#[derive(Serialize)]
struct Sent<'a>(#[serde(with = "Row")] &'a Row, Option<OptionalFields>);

#[derive(Deserialize)]
struct Received(#[serde(with = "Row")] Row, Option<OptionalFields>);

impl Serialize for Row {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let OtherModels { guests, is_isolated, is_recalling, .. } = self.others.clone();
        let updates = self.updates;
        let is_unloading = self.is_unloading;
        let residency = self.residency.clone();
        let fields = OptionalFields {
            updates,
            is_unloading,
            residency,
            guests,
            is_isolated,
            is_recalling,
            seat: self.seat,
            seat_of: self.seat_of,
            index_span: self.index_span,
            listing: self.listing,
            clear_proof: self.clear_proof,
        };
        Sent(self, (fields != OptionalFields::default()).then_some(fields)).serialize(serializer)
    }
}

impl<'de> Deserialize<'de> for Row {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let Received(mut row, fields) = Received::deserialize(deserializer)?;
        let OptionalFields {
            updates,
            is_unloading,
            residency,
            guests,
            is_isolated,
            is_recalling,
            seat,
            seat_of,
            index_span,
            listing,
            clear_proof,
        } = fields.unwrap_or_default();
        row.updates = updates;
        row.residency = residency;
        row.seat = seat;
        row.index_span = index_span;
        row.listing = listing;
        row.clear_proof = clear_proof;
        row.is_unloading = is_unloading;
        row.seat_of = seat_of;
        row.others = OtherModels { guests, is_isolated, is_recalling, ..row.others };
        Ok(row)
    }
}
