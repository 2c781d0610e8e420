//! A reversible diff of the configuration's TOML text. The Raft log and the history store it instead of the whole text.

use std::collections::HashMap;

use foldhash::fast::RandomState;
use redirector_config::text;
use serde::{Deserialize, Serialize};

/// How one text becomes another.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum TextChange {
    /// This text replaces any other.
    Whole(String),
    /// Pieces of a known text change. They are in the order of the text.
    Splices(Vec<Splice>),
}

/// A piece of a text, and what replaces it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Splice {
    /// Where the piece starts in the old text, in bytes.
    at: usize,
    /// Its length in bytes.
    remove: usize,
    insert: String,
}

impl TextChange {
    /// Returns the change from `old` to `new`. It has one splice for each run of top-level tables that differ.
    pub(super) fn between(old: &str, new: &str) -> Self {
        let starts: HashMap<&str, usize, RandomState> = tables(old).into_iter().collect();
        let mut splices = Vec::new();
        // The splices so far cover both texts up to these offsets.
        let mut old_end = 0;
        let mut new_end = 0;
        for (table, new_start) in tables(new) {
            let Some(&old_start) = starts.get(table).filter(|start| **start >= old_end) else { continue };
            splices.extend(Splice::between(old_end, &old[old_end..old_start], &new[new_end..new_start]));
            old_end = old_start + table.len();
            new_end = new_start + table.len();
        }
        splices.extend(Splice::between(old_end, &old[old_end..], &new[new_end..]));
        Self::Splices(splices)
    }

    /// Returns the new text, and the change that leads back to `old`. `None` if the splices do not apply to `old`.
    pub(super) fn apply(&self, old: &str) -> Option<(String, Self)> {
        let splices = match self {
            Self::Whole(new) => {
                return Some((new.clone(), Self::Splices(Vec::from_iter(Splice::between(0, new, old)))));
            }
            Self::Splices(splices) => splices,
        };
        let mut new = String::with_capacity(old.len() + self.bytes());
        let mut undo = Vec::new();
        let mut end = 0;
        for Splice { at, remove, insert } in splices {
            new.push_str(old.get(end..*at)?);
            end = at.checked_add(*remove)?;
            undo.push(Splice { at: new.len(), remove: insert.len(), insert: old.get(*at..end)?.to_owned() });
            new.push_str(insert);
        }
        new.push_str(old.get(end..)?);
        Some((new, Self::Splices(undo)))
    }

    /// Returns about how many bytes it needs on disk.
    pub(super) fn bytes(&self) -> usize {
        /// Place and length of a splice, with their names.
        const SPLICE_BYTES: usize = 40;
        match self {
            Self::Whole(text) => text.len(),
            Self::Splices(splices) => splices.iter().map(|splice| SPLICE_BYTES + splice.insert.len()).sum(),
        }
    }
}

impl Splice {
    /// Returns the splice that turns `old`, at offset `at`, into `new`. It leaves out their common start and end.
    fn between(at: usize, old: &str, new: &str) -> Option<Self> {
        if old == new {
            return None;
        }
        let start = common_bytes(old.chars(), new.chars());
        let old = &old[start..];
        let new = &new[start..];
        let end = common_bytes(old.chars().rev(), new.chars().rev());
        Some(Self { at: at + start, remove: old.len() - end, insert: new[..new.len() - end].to_owned() })
    }
}

/// Returns the length in bytes of the characters with which both sequences start.
fn common_bytes(one: impl Iterator<Item = char>, other: impl Iterator<Item = char>) -> usize {
    one.zip(other).take_while(|(one, other)| one == other).map(|(one, _)| one.len_utf8()).sum()
}

/// Returns the top-level tables of a text, each with its start. A text with an unusual layout has none.
fn tables(text: &str) -> Vec<(&str, usize)> {
    let mut tables = Vec::new();
    let mut start = 0;
    for part in text::parts(text).unwrap_or_default() {
        tables.push((part.text, start));
        start += part.text.len();
    }
    tables
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn change_has_only_what_differs() {
        let site = |weight: fn(u32) -> u32| -> String {
            (0..1000).map(|pool| format!("[[pool]]\nname = \"p{pool}\"\nweight = {}\n", weight(pool))).collect()
        };
        let change = TextChange::between(&site(|_| 1), &site(|pool| if pool % 400 == 7 { 3 } else { 1 }));
        let TextChange::Splices(splices) = change else { panic!("{change:?}") };
        let pieces: Vec<_> = splices.iter().map(|splice| (splice.remove, splice.insert.as_str())).collect();
        assert_eq!(pieces, [(1, "3"); 3]);
    }

    #[test]
    fn splices_of_another_text_are_rejected() {
        let change = TextChange::between("a = 1", "a = 2");
        assert_eq!((change.apply("a"), change.apply("a =ä")), (None, None));
    }

    proptest! {
        #[test]
        fn change_leads_to_the_new_text_and_back(
            old in r"(\[\[[ab]\]\]\n|[xäö]\n|'{3}){0,12}",
            new in r"(\[\[[ab]\]\]\n|[xäö]\n){0,12}",
        ) {
            for change in [TextChange::between(&old, &new), TextChange::Whole(new.clone())] {
                let (changed, undo) = change.apply(&old).unwrap();
                prop_assert_eq!(&changed, &new);
                prop_assert_eq!(&undo.apply(&new).unwrap().0, &old);
            }
        }
    }
}
