//! Distinguishes the edits in an operator's file from changes that were made elsewhere, as a three-way merge does. The
//! *base* is the file as it was last applied.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use redirector_config::{Change, Config, Difference, Kind, diff, text};

use super::losses;
use super::members::check_members;
use crate::state::ClusterState;

/// How a file relates to the running configuration.
#[derive(Debug, PartialEq)]
pub enum Comparison {
    /// All edits of the file are applied already. It may lack changes that were made elsewhere.
    Applied,
    /// It would make these changes, and undo none.
    Edited(Vec<String>),
    /// It has edits, and these of its changes would undo or overwrite changes that were made elsewhere.
    Undoes(Vec<String>),
}

/// Compares a file with its base and with the running configuration.
pub fn compare(base: Option<&Config>, file: &Config, running: &Config) -> Comparison {
    let changes = diff(running, file);
    if changes.is_empty() {
        return Comparison::Applied;
    }
    let all = changes.iter().map(ToString::to_string).collect();
    // Without a base, each difference may be a change that was made elsewhere.
    let Some(base) = base else { return Comparison::Undoes(all) };
    if overlapping(&changes, &diff(base, file)).is_empty() {
        return Comparison::Applied;
    }
    let undone = overlapping(&changes, &diff(base, running));
    if undone.is_empty() { Comparison::Edited(all) } else { Comparison::Undoes(undone) }
}

/// Returns whether `reload` refuses a file, as far as the two configurations show that.
pub fn is_refused(running: &Config, file: &Config) -> bool {
    running.voters().any(|(id, _)| file.voters().all(|(kept, _)| kept != id))
        || !running.confirm_within.is_zero()
        || check_members(running, file).is_err()
        || !losses(running, file, &ClusterState::default(), &BTreeSet::new()).is_empty()
}

/// Removes the members and witnesses from a file and its base if they are merely out of date: the operator has not
/// edited them, and the cluster has different ones. Hosts join and leave by command, not through the file.
pub fn without_old_members(file: &str, base: Option<Arc<str>>, running: &str) -> (String, Option<Arc<str>>) {
    let Some(base) = base else { return (file.to_owned(), None) };
    let members = text::members(file);
    if members == text::members(running) || (!members.is_empty() && members != text::members(&base)) {
        return (file.to_owned(), Some(base));
    }
    (text::without_members(file), Some(text::without_members(&base).into()))
}

/// Returns the changes that concern a field or a whole object that one of `others` concerns too.
fn overlapping(changes: &[Change], others: &[Change]) -> Vec<String> {
    let mut touched: HashMap<(Kind, &str), HashSet<Option<&str>>> = HashMap::new();
    for other in others {
        touched.entry((other.kind, &other.name)).or_default().insert(field(other));
    }
    let overlapping = changes.iter().filter(|change| {
        let mut fields = touched.get(&(change.kind, change.name.as_str())).into_iter().flatten();
        fields.any(|other| match (field(change), *other) {
            (Some(one), Some(other)) => contains(one, other) || contains(other, one),
            _ => true,
        })
    });
    overlapping.map(ToString::to_string).collect()
}

/// Returns `None` if the change concerns the whole object.
fn field(change: &Change) -> Option<&str> {
    match &change.what {
        Difference::Changed { field, .. } => Some(field),
        Difference::Added | Difference::Removed => None,
    }
}

/// Returns whether a field is or contains another one, as `path[1]` contains `path[1].vlan`.
fn contains(outer: &str, inner: &str) -> bool {
    inner.strip_prefix(outer).is_some_and(|rest| rest.is_empty() || rest.starts_with(['.', '[']))
}

#[cfg(test)]
mod tests {
    use super::Comparison::{Applied, Edited, Undoes};
    use super::*;

    /// Returns a configuration whose backends `b1`, `b2`, … have these weights.
    fn site(weights: &[u32]) -> Config {
        let mut text = "[[interface]]\nname = 'eth0'\n[[pool]]\nname = 'p'\n".to_owned();
        for (weight, number) in weights.iter().zip(1..) {
            text += &format!("[[pool.backend]]\nname = 'b{number}'\naddress = '10.0.0.{number}'\nweight = {weight}\n");
        }
        redirector_config::parse("test", &text).unwrap()
    }

    #[test]
    fn file_is_applied_only_if_it_has_edits_and_undoes_nothing() {
        let one = |change: &str| vec![change.to_owned()];
        let cases: [(&str, &[u32], &[u32], Comparison); 10] = [
            ("unedited and behind", &[1, 1], &[3, 1, 1], Applied),
            ("edited", &[2, 1], &[1, 1], Edited(one("~ backend p/b1: weight 1 -> 2"))),
            ("another node has applied the edit", &[2, 1], &[2, 1], Applied),
            ("and more has changed since", &[2, 1], &[2, 5], Applied),
            ("the file has the other change too", &[2, 5], &[1, 5], Edited(one("~ backend p/b1: weight 1 -> 2"))),
            ("it lacks a changed field", &[2, 1], &[1, 5], Undoes(one("~ backend p/b2: weight 5 -> 1"))),
            ("it lacks a new object", &[2, 1], &[1, 1, 1], Undoes(one("- backend p/b3"))),
            ("it has a removed object", &[2, 1], &[1], Undoes(one("+ backend p/b2"))),
            ("it changes a changed field", &[2, 1], &[3, 1], Undoes(one("~ backend p/b1: weight 3 -> 2"))),
            ("it removes a changed object", &[1], &[1, 5], Undoes(one("- backend p/b2"))),
        ];
        for (case, file, running, expected) in cases {
            assert_eq!(compare(Some(&site(&[1, 1])), &site(file), &site(running)), expected, "{case}");
        }
    }

    #[test]
    fn file_without_a_base_changes_nothing() {
        assert_eq!(compare(None, &site(&[1]), &site(&[1])), Applied);
        assert!(matches!(compare(None, &site(&[2]), &site(&[1])), Undoes(_)));
    }

    #[test]
    fn members_count_only_if_they_are_edited() {
        let first = "[[member]]\naddress = '10.0.0.1'\n";
        let both = format!("{first}[[member]]\naddress = '10.0.0.2'\n");
        let edited = format!("{first}weight = 2\n");
        let lists_members = |file: &str| {
            let (file, base) = without_old_members(file, Some(first.into()), &both);
            (file.contains("member"), base.unwrap().contains("member"))
        };
        assert_eq!(lists_members(&format!("# A comment.\n{first}[[vip]]\n")), (false, false));
        assert_eq!(lists_members("[[vip]]\n"), (false, false));
        assert_eq!(lists_members(&edited), (true, true));
        assert_eq!(lists_members(&both), (true, true));
    }
}
