use serde_json::json;
use xtask::step;

use super::*;

/// Returns the results from which the guide was written.
fn published() -> Results {
    Results::read(&step::workspace().join(page::RESULTS)).unwrap()
}

fn results(measurements: Value) -> Results {
    Results { run: Run::default(), measurements: serde_json::from_value(measurements).unwrap() }
}

#[test]
fn numbers_have_separators_and_three_digits() {
    let numbers = [(1_234_567.0, "1,234,567"), (0.456, "0.46"), (12.34, "12.3"), (5.0, "5"), (-1234.0, "-1,234")];
    for (value, text) in numbers {
        assert_eq!(fields::number(value), text);
    }
}

#[test]
fn ratio_is_a_tie_if_each_side_wins_rounds() {
    for (low, text) in [(0.98, "tie"), (1.02, "1.10")] {
        let ratios = json!({"ratio_median": 1.1, "ratio_p10": low, "ratio_p90": 1.2});
        assert_eq!(fields::ratio(&ratios), text);
    }
}

#[test]
fn screen_names_lost_traffic_and_what_was_not_measured() {
    let results = results(json!({
        "nic": [{"faults": 40}, {"faults": 2}, {"not_measured": "no IPVS"}],
        "compare": [{"failed": 0}, {"not_measured": "no IPVS"}],
    }));
    let screen = Screen(&results).to_string();
    assert!(screen.contains("\nNot measured: no IPVS.\nFrames lost or wrong in `nic`: 42.\n\n"), "{screen}");
}

#[test]
fn default_run_fits_a_terminal_and_ends_with_a_comparison() {
    let screen = Screen(&published()).to_string();
    assert!(screen.lines().count() <= 60 && screen.lines().all(|line| line.chars().count() <= 100), "{screen}");
    assert!(screen.lines().last().unwrap().starts_with("keepalived"), "{screen}");
}

#[test]
fn guide_and_chart_are_those_of_the_published_results() {
    let read = |file| fs::read_to_string(step::workspace().join(file)).unwrap();
    let fix = format!("run `cargo xtask bench --publish --from {}`", page::RESULTS);
    assert!(page::page(&published()) == Some(read(page::PAGE)), "{fix}");
    assert!(chart::svg(&published()) == read(page::CHART), "{fix}");
}

#[test]
fn publishing_replaces_only_the_block_of_the_readme() {
    let root = tempfile::tempdir().unwrap();
    let root = root.path();
    let readme = root.join("README.md");
    fs::create_dir_all(root.join("redirector/docs")).unwrap();
    fs::write(&readme, "no markers\n").unwrap();
    assert!(check_readme(root).unwrap_err().to_string().contains("<!-- bench: begin -->"));

    fs::write(&readme, "before\n<!-- bench: begin -->\nold\n<!-- bench: end -->\nafter\n").unwrap();
    assert!(publish(&results(json!({"packet": []})), root).is_err());
    assert!(!root.join(page::RESULTS).exists());

    let results = published();
    publish(&results, root).unwrap();
    let block = page::readme_block(&results).unwrap();
    let expected = format!("before\n<!-- bench: begin -->\n{block}<!-- bench: end -->\nafter\n");
    assert_eq!(fs::read_to_string(&readme).unwrap(), expected);
    assert!(block.contains(&results.run.machine), "{block}");
    assert_eq!(page::page(&Results::read(&root.join(page::RESULTS)).unwrap()), page::page(&results));
}
