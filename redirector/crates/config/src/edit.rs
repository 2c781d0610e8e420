//! Changes single objects in the text of a configuration, and keeps everything else in it, such as comments.

use std::collections::HashSet;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use toml_edit::{ArrayOfTables, DocumentMut, InlineTable, Item, Table, TableLike, TomlError, Value};

use super::text::{self, Part};
use crate::{Config, Prefix, configured_name};

/// Kinds of objects that can be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, clap::ValueEnum, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ObjectKind {
    Backend,
    Pool,
    Service,
    Vip,
    Member,
    Witness,
}

/// A change of one object.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ObjectEdit {
    /// The object's kind.
    pub kind: ObjectKind,
    /// Its name: `POOL/BACKEND` for a backend, the address of a VIP.
    pub name: String,
    /// What happens to it.
    pub action: EditAction,
}

/// What happens to an object. Fields are `NAME=VALUE`; without a value, the field gets its default.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum EditAction {
    /// These fields change.
    Set(Vec<String>),
    /// It is added with these fields. The agent also accepts an object that has them already.
    Add(Vec<String>),
    /// It is removed. The agent also accepts that there is none.
    Remove,
    /// It is removed if there is one.
    Forget,
}

/// Why an object cannot be changed.
#[derive(Debug, thiserror::Error)]
pub enum EditError {
    #[error("there is no {} {name}: `redirector get config` shows each {}", kind.name(), kind.key())]
    Unknown { kind: ObjectKind, name: String },
    #[error("there is a {0} {name} already, with other fields: `redirector set {0}` changes them", kind.name())]
    Exists { kind: ObjectKind, name: String },
    #[error("{0:?} is not POOL/BACKEND")]
    NotABackend(String),
    #[error("{0:?} is not FIELD=VALUE, as in weight=3")]
    NotAField(String),
    #[error("{0} is not a list in the running configuration")]
    NotAList(String),
    #[error("{0} is not a table in the running configuration")]
    NotATable(String),
    #[error("cannot read the running configuration")]
    Unreadable(#[from] TomlError),
}

type Result<T> = std::result::Result<T, EditError>;

impl ObjectEdit {
    /// Returns the changed text. Parsing a large text is slow, so this parses only the top-level table that contains
    /// the object, or after which a new object is added.
    pub fn apply(&self, text: &str) -> Result<String> {
        let Self { kind, name, action } = self;
        let known = part_with(text, *kind, name);
        let part = match action {
            EditAction::Add(_) if *kind != ObjectKind::Backend && known.is_none() => last_part(text, *kind),
            _ => known,
        };
        edit_part(text, part, std::slice::from_ref(self))
    }

    /// Returns whether a configuration has the edit's object. It may have it from DNS or a controller, and not in its text.
    pub fn has_object_in(&self, config: &Config) -> bool {
        let name = &self.name;
        match self.kind {
            ObjectKind::Backend => name.split_once('/').is_some_and(|(pool, name)| {
                let mut backends = config.pools.iter().filter(|one| one.name == pool).flat_map(|pool| &pool.backends);
                backends.any(|backend| configured_name(&backend.name) == configured_name(name))
            }),
            ObjectKind::Pool => config.pools.iter().any(|pool| pool.name == *name),
            ObjectKind::Service => config.services.iter().any(|service| service.name == *name),
            ObjectKind::Vip => name.parse().is_ok_and(|vip: Prefix| config.vips.iter().any(|one| one.address == vip)),
            ObjectKind::Member | ObjectKind::Witness => config.id_of(name).is_some(),
        }
    }

    fn unknown_object(&self) -> EditError {
        EditError::Unknown { kind: self.kind, name: self.name.clone() }
    }

    fn change(&self, text: &mut DocumentMut) -> Result<()> {
        let kind = self.kind;
        let (mut objects, name) = find_list(text, kind, &self.name)?;
        match &self.action {
            EditAction::Set(fields) => {
                set_fields(objects.find(kind, name).ok_or_else(|| self.unknown_object())?, fields)?;
            }
            EditAction::Add(fields) => {
                if objects.index(kind, name).is_some() {
                    return Err(EditError::Exists { kind, name: self.name.clone() });
                }
                let mut object = Table::new();
                object.insert(kind.key(), Item::Value(name.into()));
                set_fields(&mut object, fields)?;
                objects.push(object);
            }
            EditAction::Remove => {
                let index = objects.index(kind, name).ok_or_else(|| self.unknown_object())?;
                objects.remove(index);
            }
            EditAction::Forget => {
                if let Some(index) = objects.index(kind, name) {
                    objects.remove(index);
                }
            }
        }
        Ok(())
    }
}

/// Applies edits of the backends of one pool, and parses that pool only once.
pub(crate) fn edit_backends(text: &str, pool: &str, edits: &[ObjectEdit]) -> Result<String> {
    edit_part(text, part_with(text, ObjectKind::Pool, pool), edits)
}

/// Applies edits to a byte range of a text. `None` is the whole text.
fn edit_part(text: &str, part: Option<Range<usize>>, edits: &[ObjectEdit]) -> Result<String> {
    let Range { start, end } = part.unwrap_or(0..text.len());
    let mut part: DocumentMut = text[start..end].parse()?;
    edits.iter().try_for_each(|edit| edit.change(&mut part))?;
    Ok([&text[..start], &part.to_string(), &text[end..]].concat())
}

/// Returns the names of the backends of a pool for which the text has this field.
pub(crate) fn backends_with_field(text: &str, pool: &str, field: &str) -> Result<HashSet<String>> {
    let mut part: DocumentMut = text[part_with(text, ObjectKind::Pool, pool).unwrap_or(0..text.len())].parse()?;
    let (backends, _) = find_list(&mut part, ObjectKind::Backend, &format!("{pool}/"))?;
    let with_field = backends.iter().filter(|backend| backend.get(field).is_some());
    Ok(with_field.filter_map(|backend| Some(backend.get("name")?.as_str()?.to_owned())).collect())
}

/// Returns the byte range of the top-level table that is or contains an object, including the comments before it.
/// `None` if the object is missing, or if only a full parse can find it.
fn part_with(text: &str, kind: ObjectKind, name: &str) -> Option<Range<usize>> {
    let (kind, name) = match kind {
        ObjectKind::Backend => (ObjectKind::Pool, name.split_once('/')?.0),
        _ => (kind, name),
    };
    let mut end = 0;
    let mut comments_start = 0;
    for Part { table, text } in text::parts(text)? {
        let start = end;
        end += text.len();
        if table == kind.name() && text.contains(name) && has_object(text, kind, name) {
            return Some(comments_start..end);
        }
        comments_start = start + end_of_fields(text);
    }
    None
}

fn has_object(text: &str, kind: ObjectKind, name: &str) -> bool {
    let Ok(mut document) = text.parse::<DocumentMut>() else { return false };
    ObjectList::of(document.as_table_mut(), kind.name()).is_ok_and(|objects| objects.index(kind, name).is_some())
}

/// Returns the byte range of the last top-level table of a kind.
fn last_part(text: &str, kind: ObjectKind) -> Option<Range<usize>> {
    let mut end = 0;
    let mut last = None;
    for part in text::parts(text)? {
        let start = end;
        end += part.text.len();
        if part.table == kind.name() {
            last = Some(start..end);
        }
    }
    last
}

/// Returns where the comments after the last field of a text begin.
fn end_of_fields(text: &str) -> usize {
    let lines = text.split_inclusive('\n').rev();
    let comments = lines.take_while(|line| line.trim().is_empty() || line.trim_start().starts_with('#'));
    text.len() - comments.map(str::len).sum::<usize>()
}

impl ObjectKind {
    /// Returns the word for it in commands and files.
    pub fn name(self) -> &'static str {
        match self {
            Self::Backend => "backend",
            Self::Pool => "pool",
            Self::Service => "service",
            Self::Vip => "vip",
            Self::Member => "member",
            Self::Witness => "witness",
        }
    }

    /// The field that names an object.
    fn key(self) -> &'static str {
        match self {
            Self::Backend | Self::Pool | Self::Service | Self::Member | Self::Witness => "name",
            Self::Vip => "address",
        }
    }
}

/// A list of objects in the file: `[[pool]]`, or `pool = [{ … }]`.
struct ObjectList<'a>(&'a mut Item);

/// Returns the list that has, or would have, an object of this kind, and the object's name in it.
fn find_list<'a, 'b>(text: &'a mut DocumentMut, kind: ObjectKind, name: &'b str) -> Result<(ObjectList<'a>, &'b str)> {
    if kind != ObjectKind::Backend {
        return Ok((ObjectList::of(text.as_table_mut(), kind.name())?, name));
    }
    let Some((pool, backend)) = name.split_once('/') else { return Err(EditError::NotABackend(name.to_owned())) };
    let pools = ObjectList::of(text.as_table_mut(), "pool")?;
    let Some(pool) = pools.find(ObjectKind::Pool, pool) else {
        return Err(EditError::Unknown { kind: ObjectKind::Pool, name: pool.to_owned() });
    };
    Ok((ObjectList::of(pool, "backend")?, backend))
}

impl<'a> ObjectList<'a> {
    fn of(table: &'a mut dyn TableLike, key: &str) -> Result<Self> {
        let item = table.entry(key).or_insert_with(|| Item::ArrayOfTables(ArrayOfTables::new()));
        if item.is_array_of_tables() || item.is_array() {
            Ok(Self(item))
        } else {
            Err(EditError::NotAList(key.to_owned()))
        }
    }

    fn iter(&self) -> impl Iterator<Item = &Item> {
        (0..).map_while(|index: usize| self.0.get(index))
    }

    fn index(&self, kind: ObjectKind, name: &str) -> Option<usize> {
        self.iter().position(|object| object.get(kind.key()).and_then(Item::as_str) == Some(name))
    }

    fn find(self, kind: ObjectKind, name: &str) -> Option<&'a mut dyn TableLike> {
        let index = self.index(kind, name)?;
        self.0.get_mut(index)?.as_table_like_mut()
    }

    fn push(&mut self, object: Table) {
        if let Some(tables) = self.0.as_array_of_tables_mut() {
            tables.push(object);
        } else if let Some(values) = self.0.as_array_mut() {
            values.push(object.into_inline_table());
        }
    }

    fn remove(&mut self, index: usize) {
        if let Some(tables) = self.0.as_array_of_tables_mut() {
            tables.remove(index);
        } else if let Some(values) = self.0.as_array_mut() {
            values.remove(index);
        }
    }
}

fn set_fields(object: &mut dyn TableLike, fields: &[String]) -> Result<()> {
    for field in fields {
        let Some((name, value)) = field.split_once('=') else { return Err(EditError::NotAField(field.clone())) };
        set_field(object, name, value)?;
    }
    Ok(())
}

/// Sets a field of an object or of a table in it: `health.on_down` is the field `on_down` of `health`.
fn set_field(table: &mut dyn TableLike, name: &str, value: &str) -> Result<()> {
    match (name.split_once('.'), value) {
        (Some((outer, inner)), _) => {
            let item = table.entry(outer).or_insert_with(|| Item::Value(InlineTable::new().into()));
            let table = item.as_table_like_mut().ok_or_else(|| EditError::NotATable(outer.to_owned()))?;
            set_field(table, inner, value)?;
        }
        (None, "") => drop(table.remove(name)),
        (None, value) => {
            table.iter_mut().filter_map(|(_, item)| item.as_value_mut()).for_each(trim_end);
            table.insert(name, Item::Value(parse(value)));
        }
    }
    Ok(())
}

/// Removes the space after a value. The last value of an inline table has one, and another field may follow now.
fn trim_end(value: &mut Value) {
    let decor = value.decor_mut();
    if decor.suffix().and_then(|suffix| suffix.as_str()).is_some_and(|suffix| suffix.trim().is_empty()) {
        decor.set_suffix("");
    }
}

/// Reads a value as in the configuration file. Text needs no quotes.
fn parse(value: &str) -> Value {
    value.parse().unwrap_or_else(|_| Value::from(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    const TEXT: &str = "# Web.\n[[pool]]\nname = \"web\"\nbackend = [{ name = \"b1\", address = \"10.0.0.1\" }]\n\n\
                        [[pool]]\nname = \"dns\"\n[[pool.backend]]\nname = \"b1\" # first\naddress = \"10.0.0.2\"\n\n\
                        [[member]]\nname = \"lb7\"\n";

    fn edited(kind: ObjectKind, name: &str, action: EditAction) -> Result<String> {
        ObjectEdit { kind, name: name.to_owned(), action }.apply(TEXT)
    }

    fn fields(fields: &[&str]) -> Vec<String> {
        fields.iter().map(|field| (*field).to_owned()).collect()
    }

    fn set(kind: ObjectKind, name: &str, changed: &[&str]) -> String {
        edited(kind, name, EditAction::Set(fields(changed))).unwrap()
    }

    #[test]
    fn fields_are_set_in_both_notations() {
        let web = set(ObjectKind::Backend, "web/b1", &["weight=3", "state=draining"]);
        let expected = "{ name = \"b1\", address = \"10.0.0.1\", weight = 3, state = \"draining\" }";
        assert!(web.contains(expected) && web.contains("# Web."), "{web}");
        let dns = set(ObjectKind::Backend, "dns/b1", &["address=10.0.0.9"]);
        assert_eq!(dns, TEXT.replace("10.0.0.2", "10.0.0.9"));
        assert_eq!(
            set(ObjectKind::Member, "lb7", &["weight=2"]),
            TEXT.replace("name = \"lb7\"\n", "name = \"lb7\"\nweight = 2\n")
        );
        assert_eq!(set(ObjectKind::Backend, "dns/b1", &["address="]), TEXT.replace("address = \"10.0.0.2\"\n", ""));
    }

    #[test]
    fn fields_of_inner_tables_are_set() {
        let text = "[[pool]]\nname = \"a\"\n[pool.health]\non_down = \"keep\"\n\n[[pool]]\nname = \"b\"\n";
        let set = |text: &str, name: &str, field: &str| {
            let action = EditAction::Set(fields(&[field]));
            ObjectEdit { kind: ObjectKind::Pool, name: name.to_owned(), action }.apply(text)
        };
        assert_eq!(set(text, "a", "health.on_down=reset").unwrap(), text.replace("keep", "reset"));
        let both = set(text, "b", "health.slow_start=5s").unwrap();
        assert_eq!(both, format!("{text}health = {{ slow_start = \"5s\" }}\n"));
        let more = set(&both, "b", "health.on_down=keep").unwrap();
        assert!(more.ends_with("health = { slow_start = \"5s\", on_down = \"keep\" }\n"), "{more}");
        assert!(matches!(set(text, "a", "name.first=x"), Err(EditError::NotATable(name)) if name == "name"));
    }

    #[test]
    fn one_table_is_enough_to_change_an_object() {
        let part = |kind, name| part_with(TEXT, kind, name).map(|place| &TEXT[place]);
        assert!(part(ObjectKind::Backend, "dns/b1").unwrap().starts_with("\n[[pool]]\nname = \"dns\""));
        assert!(part(ObjectKind::Pool, "web").unwrap().starts_with("# Web.\n[[pool]]\nname = \"web\""));
        assert_eq!(part(ObjectKind::Pool, "dns"), part(ObjectKind::Backend, "dns/b9"));
        assert_eq!(part(ObjectKind::Member, "lb7"), Some("\n[[member]]\nname = \"lb7\"\n"));
        assert_eq!((part(ObjectKind::Member, "lb8"), part(ObjectKind::Backend, "db/b1")), (None, None));
    }

    #[test]
    fn objects_are_added_and_removed() {
        let added = edited(ObjectKind::Backend, "dns/b2", EditAction::Add(Vec::new())).unwrap();
        assert_eq!(added, TEXT.replace("10.0.0.2\"\n", "10.0.0.2\"\n\n[[pool.backend]]\nname = \"b2\"\n"));
        let pool = edited(ObjectKind::Pool, "db", EditAction::Add(Vec::new())).unwrap();
        assert_eq!(pool, TEXT.replace("\n[[member]]", "\n[[pool]]\nname = \"db\"\n\n[[member]]"));
        // The comment before a table goes with it, the one behind it stays.
        let commented = TEXT.replace("\n[[pool]]\nname = \"dns\"", "\n# DNS.\n[[pool]]\nname = \"dns\"");
        let remove = |name: &str| {
            let edit = ObjectEdit { kind: ObjectKind::Pool, name: name.to_owned(), action: EditAction::Remove };
            edit.apply(&commented).unwrap()
        };
        assert_eq!(remove("web"), commented[commented.find("\n# DNS.").unwrap()..]);
        assert_eq!(
            remove("dns"),
            [&commented[..commented.find("\n# DNS.").unwrap()], "\n[[member]]\nname = \"lb7\"\n"].concat()
        );
        assert_eq!(edited(ObjectKind::Witness, "9", EditAction::Forget).unwrap(), TEXT);
    }

    #[test]
    fn wrong_edits_name_the_fix() {
        let set = |field: &str| EditAction::Set(fields(&[field]));
        for (kind, name, action, expected) in [
            (ObjectKind::Backend, "dns/b7", set("weight=2"), "there is no backend dns/b7"),
            (ObjectKind::Backend, "db/b1", set("weight=2"), "there is no pool db"),
            (ObjectKind::Backend, "dns", set("weight=2"), "not POOL/BACKEND"),
            (ObjectKind::Backend, "dns/b1", set("weight"), "not FIELD=VALUE"),
            (ObjectKind::Pool, "dns", EditAction::Add(Vec::new()), "there is a pool dns already"),
            (ObjectKind::Vip, "10.0.0.1", EditAction::Remove, "there is no vip 10.0.0.1"),
        ] {
            let error = edited(kind, name, action).unwrap_err().to_string();
            assert!(error.contains(expected), "{error}");
        }
    }
}
