//! Checks that transfers conserve money: every confirmed read shows the same total.

use super::Finding;
use std::collections::BTreeMap;

/// A confirmed read of all accounts, or the final state.
#[derive(Clone, Debug)]
pub struct Read {
    /// Identifies the reader and the time in messages.
    pub label: String,
    /// Each account's balance.
    pub balances: BTreeMap<u32, i64>,
}

/// Checks that each read shows `accounts` accounts that sum to `total`. No balance may be negative, because a transfer
/// requires sufficient funds.
pub fn check(reads: &[Read], accounts: usize, total: i64) -> Finding {
    let mut finding = Finding::new("bank", reads.len() as u64);
    for Read { label, balances } in reads {
        let sum: i64 = balances.values().sum();
        if balances.len() != accounts {
            finding.violated(format!(
                "{label}: {} of {accounts} accounts: {balances:?}",
                balances.len()
            ));
        } else if sum != total {
            finding.violated(format!("{label}: {sum} instead of {total}: {balances:?}"));
        } else if balances.values().any(|balance| *balance < 0) {
            finding.violated(format!(
                "{label}: an account has a negative balance: {balances:?}"
            ));
        }
    }
    finding
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::Outcome;

    fn outcome(balances: &[i64]) -> Outcome {
        let balances = (0..).zip(balances.iter().copied()).collect();
        let read = Read {
            label: "client 1".to_owned(),
            balances,
        };
        check(&[read], 3, 30).outcome
    }

    #[test]
    fn accepts_transfers_that_keep_the_total() {
        assert_eq!(outcome(&[10, 10, 10]), Outcome::Holds);
        assert_eq!(outcome(&[0, 25, 5]), Outcome::Holds);
    }

    #[test]
    fn detects_partial_transfer() {
        assert_eq!(outcome(&[10, 10, 5]), Outcome::Violated);
    }

    #[test]
    fn detects_missing_account_despite_correct_total() {
        assert_eq!(outcome(&[15, 15]), Outcome::Violated);
    }

    #[test]
    fn detects_negative_balance() {
        assert_eq!(outcome(&[-5, 20, 15]), Outcome::Violated);
    }
}
