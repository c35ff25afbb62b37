//! Tests the detection of damaged pages. Other modules' tests use the fixtures.

use super::*;
use pg_formats::page::{PAGE_SIZE, checksum};

/// Returns page `number` with a valid checksum. Its content is derived from `lsn` and `number`.
pub(crate) fn page(number: u32, lsn: u32) -> Vec<u8> {
    let mut page = vec![0; PAGE_SIZE];
    let seed = [number.to_le_bytes(), lsn.to_le_bytes()].concat();
    blake3::Hasher::new().update(&seed).finalize_xof().fill(&mut page);
    page[..4].fill(0);
    page[4..8].copy_from_slice(&lsn.to_le_bytes());
    // The flags, `pd_lower`, `pd_upper` and `pd_special`.
    page[10..18].copy_from_slice(&[0, 0, 24, 0, 32, 0, 0, 32]);
    let sum = checksum(&page, number);
    page[8..10].copy_from_slice(&sum.to_le_bytes());
    page
}

#[test]
fn a_torn_page_is_read_again_and_only_lasting_damage_is_reported() {
    let tear = |first: &[u8], second: &[u8]| [&first[..4096], &second[4096..]].concat();
    let (old, hinted, new) = (page(7, 80), page(7, 88), page(7, 800));
    let torn = tear(&old, &new);
    // Each case has the results of consecutive reads, all of which must be used, and the verdict.
    let cases = [
        (vec![old.clone()], false),
        (vec![tear(&new, &old), new.clone()], false),
        (vec![tear(&new, &old); 4], true),
        (vec![tear(&[0; PAGE_SIZE], &old); 4], true),
        (
            [
                vec![torn.clone(); 3],
                vec![tear(&new, &old); 3],
                vec![new.clone()],
            ]
            .concat(),
            false,
        ),
        (vec![torn.clone(), new.clone()], false),
        (vec![torn.clone(), torn.clone(), hinted], false),
        (vec![torn.clone(), vec![0; PAGE_SIZE]], false),
        (vec![torn; 4], true),
        (vec![page(8, 80); 4], true),
    ];
    for (number, (reads, expected)) in cases.into_iter().enumerate() {
        let (mut page, mut later) = (reads[0].clone(), reads[1..].iter());
        let reread = |page: &mut [u8]| {
            page.copy_from_slice(later.next().expect("no further read is needed"));
            Ok(())
        };
        assert_eq!(
            is_damaged(&mut page, 7, PageCheck::Checksum, reread).ok(),
            Some(expected),
            "{number}"
        );
        assert!(later.next().is_none() && Some(&page) == reads.last(), "{number}");
    }
}
