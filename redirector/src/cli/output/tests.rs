use serde::Serialize;

use super::{Format, Output, PAGE, Row, text_pairs};

#[derive(Serialize)]
struct Thing {
    name: String,
    count: u64,
}

impl Row for Thing {
    const HEADER: &'static str = "NAME COUNT";

    fn cells(&self) -> Vec<String> {
        vec![self.name.clone(), self.count.to_string()]
    }
}

fn written(format: Format, things: &[(&str, u64)]) -> String {
    let rows = things.iter().map(|&(name, count)| Thing { name: name.to_owned(), count });
    let mut out = Vec::new();
    Output { format }.write_list(&mut out, rows).unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn table_has_a_header_and_no_borders() {
    assert_eq!(written(Format::Table, &[("a", 1), ("longer", 22)]), "NAME     COUNT\na        1\nlonger   22\n");
    assert_eq!(written(Format::Table, &[]), "NAME   COUNT\n");
}

#[test]
fn json_is_a_list_of_objects() {
    let json: serde_json::Value = serde_json::from_str(&written(Format::Json, &[("a", 1), ("b", 2)])).unwrap();
    assert_eq!(json, serde_json::json!([{"name": "a", "count": 1}, {"name": "b", "count": 2}]));
    assert_eq!(written(Format::Json, &[]), "[]\n");
}

#[test]
fn yaml_is_the_same_list() {
    assert_eq!(
        written(Format::Yaml, &[("a", 1), ("b: c", 2)]),
        "- name: a\n  count: 1\n- name: \"b: c\"\n  count: 2\n"
    );
    assert_eq!(written(Format::Yaml, &[]), "[]\n");
    // YAML 1.1 reads digits between colons as a number of base 60. Many parsers still do.
    assert!(written(Format::Yaml, &[("52:54:00:12:34:56", 1)]).contains("\"52:54:00:12:34:56\""));
}

#[test]
fn long_table_has_one_header_and_columns_never_shrink() {
    let things: Vec<_> = (0..PAGE as u64 + 1).map(|count| (if count == 0 { "longest" } else { "x" }, count)).collect();
    let text = written(Format::Table, &things);
    assert_eq!(text.lines().filter(|line| line.starts_with("NAME")).count(), 1);
    assert_eq!(text.lines().last(), Some("x         1000"));
}

#[test]
fn pairs_are_printed_one_per_line() {
    assert_eq!(text_pairs(vec![("slot", "7".into()), ("version", "1".into())]), "slot      7\nversion   1\n");
}

#[derive(Serialize)]
struct Cells([String; 5]);

impl Row for Cells {
    const HEADER: &'static str = "NAME BYTES ADDRESS FLOWS REASON";
    const WIDE: &'static str = "BYTES";

    fn cells(&self) -> Vec<String> {
        self.0.to_vec()
    }
}

fn laid_out(format: Format, cells: [&str; 5]) -> String {
    let mut out = Vec::new();
    Output { format }.write_list(&mut out, [Cells(cells.map(str::to_owned))]).unwrap();
    String::from_utf8(out).unwrap()
}

#[test]
fn table_fits_100_columns_and_wide_has_the_rest() {
    let name = "n".repeat(80);
    let reason = "no answer, ".repeat(20);
    assert_eq!(
        laid_out(Format::Table, ["a", "9", "::1", "7", "-"]),
        "NAME   ADDRESS   FLOWS   REASON\na      ::1       7       -\n"
    );
    let cells = [&name, "9", "::1", "7", reason.trim_end()];
    let narrow = laid_out(Format::Table, cells);
    assert!(narrow.lines().all(|line| line.len() <= 100), "{narrow}");
    assert!(narrow.contains("::1\n    no answer") && !narrow.contains("FLOWS"), "{narrow}");
    assert_eq!(narrow.matches("answer").count(), 20, "{narrow}");
    let wide = laid_out(Format::Wide, cells);
    assert!(wide.lines().count() == 2 && wide.contains("BYTES") && wide.contains(reason.trim_end()), "{wide}");
}

#[test]
fn table_with_whole_pages_has_no_empty_line() {
    assert_eq!(written(Format::Table, &[("a", 1); PAGE]).lines().count(), PAGE + 1);
}
