//! Which debtors count on the memory of a node that is between two instances.

use super::plan::row;
use crate::control::residency_row::LendableRow;
use crate::control::row::{RankLayout, Row};

/// An instance whose pipeline stages begin at these layers.
fn staged(instance: u64, model: u8, cuts: &[u32]) -> Row {
    let mut row = row(instance, 100, 100);
    row.profile.model = Some([model; 32]);
    row.profile.layout = RankLayout { tensor: 1, pipeline: cuts.len() as u32 + 1, cuts: cuts.to_vec() };
    row
}

#[test]
fn memory_is_away_only_for_debtors_whose_ranks_could_borrow_it() {
    let layouts: [&[u32]; 4] = [&[], &[16], &[8, 16, 24], &[11, 22]];
    for (lender_cuts, debtor_cuts) in layouts.into_iter().flat_map(|lender| layouts.map(|debtor| (lender, debtor))) {
        for model in [1, 2] {
            let lender = staged(1, 1, lender_cuts);
            let debtor = staged(2, model, debtor_cuts);
            let is_away = LendableRow::of(&lender).bytes_for(&debtor) > 0;
            let could_borrow = lender.profile.layout.can_lend_to(&debtor.profile.layout);
            assert_eq!(is_away, could_borrow, "{lender_cuts:?} to {debtor_cuts:?} of model {model}");
        }
    }
}
