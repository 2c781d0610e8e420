//! Typed reading of TOML. A getter that finds an invalid value reports the error and returns `None`, so reading goes
//! on.
//!
//! A [`Reader`] reads one table. Each getter also records the name of its field, so [`Reader::finish`] knows which
//! fields are unknown without a second list of names. In tests the getters also record their types, for the guide.

use std::fmt::Display;
use std::ops::RangeInclusive;
use std::rc::Rc;
use std::time::Duration;

use clap::ValueEnum;
use toml::Spanned;
use toml::de::{DeTable, DeValue};

use super::advice::{self, UnknownField};
use super::diagnostic::DiagnosticCollector;
#[cfg(test)]
use super::recorder::{self, ValueKind};
use super::syntax::literal;
use super::values::{self, InvalidValue};

/// Converts a string of the file.
type Parser<T> = fn(&str) -> Result<T, InvalidValue>;

/// One table being read.
pub(crate) struct Reader<'a> {
    /// `None` for a table that the text lacks.
    table: Option<&'a DeTable<'a>>,
    /// The table from which missing fields are inherited.
    defaults: Option<&'a DeTable<'a>>,
    /// Its full path, such as `pool[0]`.
    path: Rc<str>,
    /// The fields that getters have asked for.
    known: Vec<&'static str>,
    errors: &'a DiagnosticCollector<'a>,
}

/// One value being read.
pub(crate) struct Item<'a> {
    value: &'a DeValue<'a>,
    /// Path of the table around it.
    table: Rc<str>,
    name: &'static str,
    /// Its index, if it is an element of a list.
    index: Option<usize>,
    /// Whether its field takes a list.
    takes_list: bool,
    errors: &'a DiagnosticCollector<'a>,
}

impl<'a> Reader<'a> {
    pub(crate) fn root(table: &'a DeTable<'a>, errors: &'a DiagnosticCollector<'a>) -> Self {
        Self::new(Some(table), String::new(), errors)
    }

    fn new(table: Option<&'a DeTable<'a>>, path: String, errors: &'a DiagnosticCollector<'a>) -> Self {
        Self { table, defaults: None, path: path.into(), known: Vec::new(), errors }
    }

    /// Returns the full path of a field, such as `pool[0].name`.
    fn path(&self, name: &str) -> String {
        path(&self.path, name)
    }

    pub(crate) fn has(&self, name: &str) -> bool {
        self.get(name).is_some()
    }

    fn get(&self, name: &str) -> Option<&'a DeValue<'a>> {
        Some(self.table?.get(name).or_else(|| self.defaults?.get(name))?.get_ref())
    }

    /// Takes the fields that this table lacks from another one.
    pub(super) fn inherit(&mut self, defaults: Option<&Self>) {
        self.defaults = defaults.and_then(|defaults| defaults.table);
    }

    /// Returns a subtable for a look at its fields. Unlike [`Reader::table`], this reports nothing.
    pub(super) fn peek(&self, name: &str) -> Option<Self> {
        let table = self.get(name)?.as_table()?;
        Some(Self::new(Some(table), self.path(name), self.errors))
    }

    #[cfg(test)]
    fn record(&self, name: &'static str, kind: Option<ValueKind>) {
        recorder::note(|| header(&self.path), name, kind, self.has(name));
    }

    /// Returns a field, if it exists.
    pub(crate) fn item(&mut self, name: &'static str) -> Option<Item<'a>> {
        #[cfg(test)]
        self.record(name, None);
        self.known.push(name);
        let value = self.get(name)?;
        Some(Item { value, table: self.path.clone(), name, index: None, takes_list: false, errors: self.errors })
    }

    /// Reads a table, if it exists, and reports the fields that `read` has not asked for.
    pub(crate) fn table<T>(&mut self, name: &'static str, read: impl FnOnce(&mut Self) -> T) -> Option<T> {
        #[cfg(test)]
        self.record(name, Some(ValueKind::Table));
        let item = self.item(name)?;
        item.table(|| format!("write [{}] on a line of its own", item.header()), read)
    }

    /// As [`Reader::table`]. A missing table is read as an empty one, so that `read` returns its defaults.
    pub(super) fn table_or_empty<T>(&mut self, name: &'static str, read: impl Fn(&mut Self) -> T) -> T {
        self.table(name, &read).unwrap_or_else(|| read(&mut Self::new(None, self.path(name), self.errors)))
    }

    /// As [`Reader::table`], for a list of tables. It is empty if the field does not exist.
    pub(crate) fn tables<T>(&mut self, name: &'static str, read: impl Fn(&mut Self) -> T) -> Vec<T> {
        #[cfg(test)]
        self.record(name, Some(ValueKind::Tables));
        let Some(item) = self.item(name) else { return Vec::new() };
        let Some(array) = item.value.as_array() else {
            return item.report_type("a list", &item.tables_fix()).unwrap_or_default();
        };
        let elements = (0..).zip(array).map(|(index, value)| item.element(index, value));
        elements.filter_map(|element| element.table(|| item.tables_fix(), &read)).collect()
    }

    /// Reads a string, and converts it with `read`.
    pub(crate) fn parsed<T>(
        &mut self,
        name: &'static str,
        read: impl Fn(&str) -> Result<T, InvalidValue>,
    ) -> Option<T> {
        #[cfg(test)]
        self.record(name, Some(ValueKind::text::<T>()));
        self.item(name)?.parsed(read)
    }

    pub(crate) fn number<T>(&mut self, name: &'static str, range: RangeInclusive<T>) -> Option<T>
    where
        T: TryFrom<i128> + PartialOrd + Display,
    {
        #[cfg(test)]
        self.record(name, Some(ValueKind::range("number", &range)));
        self.item(name)?.number(range)
    }

    /// Reads a map's size and rounds it up to a power of two.
    pub(crate) fn size(&mut self, name: &'static str, range: RangeInclusive<u32>) -> Option<u32> {
        self.number(name, range).map(u32::next_power_of_two)
    }

    pub(crate) fn choice<T: ValueEnum>(&mut self, name: &'static str) -> Option<T> {
        #[cfg(test)]
        self.record(name, Some(ValueKind::choice::<T>()));
        self.item(name)?.choice()
    }

    pub(crate) fn flag(&mut self, name: &'static str) -> Option<bool> {
        #[cfg(test)]
        self.record(name, Some(ValueKind::Plain("boolean".to_owned())));
        self.item(name)?.flag()
    }

    pub(crate) fn duration(&mut self, name: &'static str, range: RangeInclusive<Duration>) -> Option<Duration> {
        #[cfg(test)]
        self.record(name, Some(ValueKind::duration(&range)));
        self.item(name)?.parsed(|text| match values::duration(text)? {
            duration if range.contains(&duration) => Ok(duration),
            _ => {
                let least = humantime::format_duration(*range.start());
                let most = humantime::format_duration(*range.end());
                let message = format!("{text:?} is not within {least} to {most}");
                Err(InvalidValue::new(message, format!("write a duration from \"{least}\" to \"{most}\"")))
            }
        })
    }

    /// Reports a required field if it is missing.
    pub(crate) fn require(&self, name: &str, fix: &str) {
        if !self.has(name) {
            self.errors.report_missing(&self.path(name), format!("{name:?} is missing"), fix);
        }
    }

    /// As [`Reader::parsed`], for a required field. After `None`, the caller goes on with a placeholder.
    pub(crate) fn required<T>(&mut self, name: &'static str, read: Parser<T>, fix: &str) -> Option<T> {
        self.require(name, fix);
        self.parsed(name, read)
    }

    /// Reads a list of strings, and converts each with `read`. An empty list is an error, and a missing one is empty.
    pub(crate) fn parsed_list<T>(&mut self, name: &'static str, read: Parser<T>, fix: &str) -> Vec<T> {
        self.item(name).and_then(|item| item.list(fix, |element| element.parsed(read))).unwrap_or_default()
    }

    /// Returns the elements of a list. It may be empty or missing.
    pub(crate) fn elements(&mut self, name: &'static str) -> Vec<Item<'a>> {
        self.item(name).map(|item| item.elements()).unwrap_or_default()
    }

    /// Reports an error at one of this table's fields.
    pub(crate) fn report(&self, name: &str, message: impl Into<String>, fix: impl Into<String>) {
        self.errors.report(&self.path(name), message, fix);
    }

    /// Reports the fields that no getter has read.
    pub(crate) fn finish(self) {
        let Some(table) = self.table else { return };
        for (key, value) in table.iter().filter(|(key, _)| !self.known.contains(&key.get_ref().as_ref())) {
            // Finding advice is slow.
            if self.errors.is_full() {
                return;
            }
            let path = self.path(key.get_ref());
            let has_tables = value.get_ref().is_table() || value.get_ref().is_array();
            let field = UnknownField { name: key.get_ref(), table: &header(&self.path), has_tables };
            let fix = field.advice(&self.known);
            self.errors.report_at(key.span(), &path, format!("unknown field {:?}", key.get_ref()), fix);
        }
    }
}

impl<'a> Item<'a> {
    /// Returns its full path, such as `service[0].ports[1]`. Only errors need it.
    fn field(&self) -> String {
        let field = path(&self.table, self.name);
        match self.index {
            Some(index) => format!("{field}[{index}]"),
            None => field,
        }
    }

    /// Returns the header of the table or list, without brackets, such as `pool.backend`.
    fn header(&self) -> String {
        header(&self.field())
    }

    fn tables_fix(&self) -> String {
        format!("write [[{}]] above each one", self.header())
    }

    fn element(&self, index: usize, value: &'a Spanned<DeValue<'a>>) -> Self {
        Self { value: value.get_ref(), table: self.table.clone(), index: Some(index), takes_list: true, ..*self }
    }

    pub(super) fn report<T>(&self, invalid: InvalidValue) -> Option<T> {
        self.errors.report(&self.field(), invalid.message, invalid.fix);
        None
    }

    fn report_type<T>(&self, wanted: &str, fix: &str) -> Option<T> {
        let found = match self.value {
            DeValue::Boolean(value) => value.to_string(),
            DeValue::Integer(value) => value.to_string(),
            DeValue::String(value) => format!("the text {value:?}"),
            other => format!("a TOML {}", other.type_str()),
        };
        self.report(InvalidValue::new(format!("expected {wanted}, found {found}"), fix))
    }

    pub(crate) fn is_text(&self) -> bool {
        self.value.is_str()
    }

    pub(super) fn is_zero(&self) -> bool {
        self.value.as_integer().is_some_and(|number| number.as_str() == "0")
    }

    /// Returns the value as a text without quotes, whatever its type is. A list of one stands for its element.
    fn spelling(&self) -> Option<String> {
        let value = match self.value.as_array().map(|array| &array[..]) {
            Some([only]) => only.get_ref(),
            _ => self.value,
        };
        match value {
            DeValue::String(text) => Some(text.trim().to_owned()),
            DeValue::Integer(number) => Some(number.to_string()),
            DeValue::Float(number) => Some(number.as_str().trim_end_matches(".0").to_owned()),
            DeValue::Boolean(flag) => Some(flag.to_string()),
            _ => None,
        }
    }

    /// Returns the advice to write `value` in its place.
    fn write(&self, value: impl Display) -> String {
        if self.index.is_some() { format!("write {value}") } else { format!("write {} = {value}", self.name) }
    }

    /// Returns the advice for a value that differs from a valid text only in its notation.
    fn clean_form(&self, is_valid: impl Fn(&str) -> bool) -> Option<String> {
        let typed = self.spelling()?;
        let as_switch = if typed == "false" { "off" } else { &typed };
        let forms = [as_switch, &typed, &typed.to_ascii_lowercase()];
        if let Some(form) = forms.iter().find(|form| is_valid(form)) {
            return Some(self.write(format_args!("{form:?}")));
        }

        // A bare number means milliseconds in HAProxy, and seconds in keepalived.
        let times = ["ms", "s"].into_iter().map(|unit| format!("{typed}{unit}")).filter(|time| is_valid(time));
        let times: Vec<String> = times.map(|time| self.write(format_args!("{time:?}"))).collect();
        if typed.parse::<f64>().is_ok() && !times.is_empty() {
            return Some(times.join(", or "));
        }

        let words = typed.split([',', ';', ' ']).filter(|word| !word.is_empty());
        if !self.takes_list || words.clone().count() < 2 || !words.clone().all(is_valid) {
            return None;
        }
        Some(format!("write {} = [{}]", self.name, words.map(literal).collect::<Vec<_>>().join(", ")))
    }

    pub(crate) fn parsed<T>(&self, read: impl Fn(&str) -> Result<T, InvalidValue>) -> Option<T> {
        let clean_form = || self.clean_form(|text| read(text).is_ok());
        match self.value.as_str().map(&read) {
            Some(Ok(value)) => Some(value),
            Some(Err(invalid)) => self.report(InvalidValue { fix: clean_form().unwrap_or(invalid.fix), ..invalid }),
            None => {
                let of_text = || Some(read(&self.spelling()?).err()?.fix);
                let fix = clean_form().or_else(of_text);
                self.report_type("text", fix.as_deref().unwrap_or("write one text between double quotes"))
            }
        }
    }

    fn flag(&self) -> Option<bool> {
        if let Some(flag) = self.value.as_bool() {
            return Some(flag);
        }
        let fix = match self.spelling().unwrap_or_default().to_ascii_lowercase().as_str() {
            "true" | "yes" | "on" | "1" => self.write(true),
            "false" | "no" | "off" | "0" => self.write(false),
            _ => "write true or false, without quotes".to_owned(),
        };
        self.report_type("true or false", &fix)
    }

    pub(crate) fn number<T>(&self, range: RangeInclusive<T>) -> Option<T>
    where
        T: TryFrom<i128> + PartialOrd + Display,
    {
        let Some(integer) = self.value.as_integer() else {
            let meant = self.spelling().and_then(|typed| T::try_from(typed.parse::<i128>().ok()?).ok());
            let fix = match meant.filter(|number| range.contains(number)) {
                Some(number) => self.write(number),
                None => number_fix(&range),
            };
            return self.report_type("a number", &fix);
        };
        let number =
            i128::from_str_radix(integer.as_str(), integer.radix()).ok().and_then(|wide| T::try_from(wide).ok());
        match number.filter(|number| range.contains(number)) {
            Some(number) => Some(number),
            None => {
                let message = format!("{integer} is not within {} to {}", range.start(), range.end());
                self.report(InvalidValue::new(message, number_fix(&range)))
            }
        }
    }

    pub(crate) fn choice<T: ValueEnum>(&self) -> Option<T> {
        self.parsed(|text| {
            T::from_str(text, true).map_err(|_| {
                let choices = T::value_variants().iter().filter_map(T::to_possible_value);
                let names: Vec<String> = choices.map(|choice| choice.get_name().to_owned()).collect();
                InvalidValue::new(format!("{text:?} is not a valid value"), advice::for_value(text, &names))
            })
        })
    }

    /// Returns the elements of a list. A single value counts as a list of one.
    pub(crate) fn elements(&self) -> Vec<Self> {
        match self.value.as_array() {
            Some(array) => (0..).zip(array).map(|(index, value)| self.element(index, value)).collect(),
            None => vec![Self { table: self.table.clone(), takes_list: true, ..*self }],
        }
    }

    /// Reads each element of a list. An empty list is an error.
    pub(crate) fn list<T>(&self, fix: &str, read: impl Fn(&Self) -> Option<T>) -> Option<Vec<T>> {
        let elements = self.elements();
        if elements.is_empty() {
            return self.report(InvalidValue::new("the list is empty", fix));
        }
        Some(elements.iter().filter_map(read).collect())
    }

    fn table<T>(&self, fix: impl Fn() -> String, read: impl FnOnce(&mut Reader<'a>) -> T) -> Option<T> {
        let Some(table) = self.value.as_table() else { return self.report_type("a table", &fix()) };
        let mut reader = Reader::new(Some(table), self.field(), self.errors);
        let value = read(&mut reader);
        reader.finish();
        Some(value)
    }
}

/// Returns the full path of a field. The path of the whole file is empty.
fn path(table: &str, name: &str) -> String {
    if table.is_empty() { name.to_owned() } else { format!("{table}.{name}") }
}

/// Returns the header of the table with this path, without brackets: `pool.backend` for `pool[0].backend[2]`.
fn header(path: &str) -> String {
    let names = path.split('.').map(|part| part.split('[').next().unwrap_or(part));
    names.collect::<Vec<_>>().join(".")
}

fn number_fix(range: &RangeInclusive<impl Display>) -> String {
    format!("write a whole number from {} to {}", range.start(), range.end())
}
