use std::collections::HashMap;

use proptest::prelude::*;

use super::*;

fn members(weights: &[u32]) -> Vec<Member> {
    let name = |i: usize| stable_hash(&format!("backend-{i}"));
    weights.iter().enumerate().map(|(i, &weight)| Member { hash: name(i), weight, id: i as u16 + 1 }).collect()
}

fn counts(table: &[u16]) -> HashMap<u16, usize> {
    table.iter().fold(HashMap::new(), |mut counts, &id| {
        *counts.entry(id).or_default() += 1;
        counts
    })
}

/// Counts the entries that changed although neither their old nor their new backend is `id`.
fn count_unrelated_moves(old: &[u16], new: &[u16], id: u16) -> usize {
    old.iter().zip(new).filter(|&(&old, &new)| old != new && old != id && new != id).count()
}

/// Slow start multiplies weights by 8.
#[test]
fn lightest_backend_keeps_one_entry_beside_the_heaviest() {
    let counts = counts(&build(&members(&[1, 8 * 65_535, 8 * 65_535, 1]), MAX_ENTRIES));
    assert_eq!([1, 2, 3, 4].map(|id| counts[&id]), [1, MAX_ENTRIES / 2 - 1, MAX_ENTRIES / 2 - 1, 1]);
}

#[test]
fn table_sizes_are_powers_of_two() {
    assert_eq!(maglev_entries(0), 1 << 10);
    assert_eq!(maglev_entries(4_096), 1 << 19);
    assert_eq!(maglev_entries(32_767), 1 << 19);
    assert!(
        (1..=4_096)
            .all(|backends| maglev_entries(backends) >= 100 * backends && maglev_entries(backends).is_power_of_two())
    );
}

#[test]
fn pool_without_weight_has_empty_entries() {
    assert_eq!(build(&[], 1_024), vec![0; 1_024]);
    assert_eq!(build(&members(&[0, 0]), 1_024), vec![0; 1_024]);
}

#[test]
fn stable_hash_does_not_change() {
    assert_eq!(stable_hash("backend-1"), 923_879_737_690_348_396);
}

#[test]
fn equal_weights_differ_by_at_most_one_entry() {
    for backends in [1, 2, 3, 10, 100, 655] {
        let counts = counts(&build(&members(&vec![7; backends]), maglev_entries(backends)));
        let least = counts.values().min().unwrap();
        let most = counts.values().max().unwrap();
        assert!(most - least <= 1, "{backends}: {least} to {most}");
    }
}

#[test]
fn new_member_moves_few_other_entries_at_every_size() {
    for backends in (1..=170).chain([327, 655, 1310, 2621]) {
        let all = members(&vec![1; backends + 1]);
        let old = build(&all[..backends], maglev_entries(backends));
        let new = build(&all, maglev_entries(backends + 1));
        let old: Vec<u16> = (0..new.len()).map(|entry| old[entry * old.len() / new.len()]).collect();
        let moved = count_unrelated_moves(&old, &new, all[backends].id);
        assert!(moved * 100 < new.len() * 4, "from {backends} backends: {moved} of {}", new.len());
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn shares_follow_weights(weights in prop::collection::vec(1u32..=1000, 1..200)) {
        let size = maglev_entries(weights.len());
        let counts = counts(&build(&members(&weights), size));
        prop_assert_eq!(counts.values().sum::<usize>(), size);
        let total: u32 = weights.iter().sum();
        let due: Vec<f64> = weights.iter().map(|&w| size as f64 * f64::from(w) / f64::from(total)).collect();
        for (i, due) in due.iter().enumerate() {
            let got = counts.get(&(i as u16 + 1)).copied().unwrap_or(0);
            prop_assert!(got >= 1);
            let slack = 2.0f64.max(0.02 * due);
            prop_assert!((got as f64 - due).abs() <= slack, "{got} entries, expected {due}");
        }
    }

    #[test]
    fn member_order_does_not_matter(weights in prop::collection::vec(0u32..=1000, 1..50), turn in 0usize..50) {
        let ordered = members(&weights);
        let mut turned = ordered.clone();
        turned.rotate_left(turn % weights.len());
        turned.reverse();
        prop_assert_eq!(build(&ordered, 8_192), build(&turned, 8_192));
    }

    #[test]
    fn weighted_removal_moves_few_other_entries(weights in prop::collection::vec(1u32..=10, 2..60), pick: prop::sample::Index) {
        let all = members(&weights);
        let size = maglev_entries(weights.len());
        let mut rest = all.clone();
        let id = rest.remove(pick.index(weights.len())).id;
        let moved = count_unrelated_moves(&build(&all, size), &build(&rest, size), id);
        prop_assert!(moved * 100 <= size * 12, "{moved} of {size}");
    }
}
