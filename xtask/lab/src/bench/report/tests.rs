use serde_json::{Value, json};
use xtask::step;

use super::compare::{Verdict, changes, missing};
use super::*;

fn results(name: &str, rows: Value) -> Results {
    Results { measurements: [(name.to_owned(), serde_json::from_value(rows).unwrap())].into(), ..Results::default() }
}

fn verdicts(name: &str, before: Value, now: Value) -> Vec<(&'static str, Verdict)> {
    let changes = changes(&results(name, now), &results(name, before));
    changes.into_iter().map(|change| (change.figure, change.verdict)).collect()
}

#[test]
fn change_beyond_relative_and_absolute_noise_counts() {
    let row = |ratio: f64| json!([{"cell": "stateless-l2", "flows": 1, "ratio_median": ratio}]);
    assert_eq!(verdicts("packet", row(3.0), row(3.31)), [("ratio to the floor", Verdict::Worse)]);
    assert_eq!(verdicts("packet", row(3.0), row(3.2)), [("ratio to the floor", Verdict::Noise)]);
    assert_eq!(verdicts("packet", row(1.0), row(1.12)), [("ratio to the floor", Verdict::Noise)]);
    assert_eq!(verdicts("packet", row(3.0), row(2.6)), [("ratio to the floor", Verdict::Better)]);
}

#[test]
fn greater_lead_is_better() {
    let row = |ratio: f64| json!([{"balancer": "NAT", "workload": "bulk", "lead": {"ratio_median": ratio}}]);
    assert_eq!(verdicts("nic", row(3.0), row(2.0)), [("lead", Verdict::Worse)]);
    assert_eq!(verdicts("nic", row(2.0), row(3.0)), [("lead", Verdict::Better)]);
}

#[test]
fn rows_are_compared_by_their_keys() {
    let before =
        json!([{"cell": "a", "flows": 1, "ratio_median": 3.0}, {"cell": "a", "flows": 10, "ratio_median": 9.0}]);
    let now = json!([{"cell": "a", "flows": 10, "ratio_median": 9.0}, {"cell": "b", "flows": 1, "ratio_median": 99.0}]);
    assert_eq!(verdicts("packet", before, now), [("ratio to the floor", Verdict::Noise)]);
}

#[test]
fn single_node_is_not_compared_with_a_cluster() {
    let row =
        |nodes: u8, time: f64| json!({"nodes": nodes, "services": 500, "backends_each": 20, "many_weights_s": time});
    let before = json!([row(1, 0.5), row(3, 2.0)]);
    let now = json!([row(3, 2.0), row(1, 0.5)]);
    assert_eq!(verdicts("sites", before, now), [("500 weights s", Verdict::Noise); 2]);
}

#[test]
fn one_broken_connection_is_worse() {
    let row = |broken: u64| json!([{"fault": "owner", "profile": "fast", "broken_connections": broken}]);
    assert_eq!(verdicts("failover", row(0), row(1)), [("connections broken", Verdict::Worse)]);
}

#[test]
fn first_loss_is_worse_if_the_target_is_zero() {
    let row = |lost: u64, targets: Value| {
        json!([{
            "fault": "drain", "profile": "fast", "lost": {"max": lost}, "targets": targets,
        }])
    };
    let none = json!({"lost.max": 0.0});
    assert_eq!(verdicts("failover", row(0, none.clone()), row(2, none)), [("lost max", Verdict::Worse)]);
    assert_eq!(verdicts("failover", row(0, json!({})), row(2, json!({}))), [("lost max", Verdict::Noise)]);
}

#[test]
fn skipped_runs_are_not_compared() {
    let ran = json!([{"fault": "leader", "profile": "fast", "gap_ms": {"p50": 20.0, "p99": 30.0, "max": 30.0}}]);
    let not_measured = json!([{"fault": "leader", "profile": "fast", "kills": 0, "not_measured": "no leader"}]);
    assert!(verdicts("failover", ran.clone(), not_measured.clone()).is_empty());
    let ran = results("failover", ran);
    let not_measured = results("failover", not_measured);
    assert_eq!(missing(&not_measured, &ran), [("failover", "leader, fast".to_owned())]);
    assert!(missing(&ran, &not_measured).is_empty() && missing(&ran, &ran).is_empty());
}

#[test]
fn numbers_have_separators_and_three_digits() {
    let numbers = [(1_234_567.0, "1,234,567"), (0.456, "0.46"), (12.34, "12.3"), (5.0, "5"), (-1234.0, "-1,234")];
    for (value, text) in numbers {
        assert_eq!(shape::number(value), text);
    }
}

#[test]
fn ratio_is_a_tie_if_each_side_wins_rounds() {
    for (low, text) in [(0.98, "tie"), (1.02, "1.10")] {
        let row = json!({"lead": {"ratio_median": 1.1, "ratio_p10": low, "ratio_p90": 1.2}});
        assert_eq!(shape::ratio(&row, "lead"), text);
    }
}

#[test]
fn measurement_that_is_not_repeated_keeps_its_rows_and_its_run() {
    let earlier = published();
    let mut now = results("packet", json!([]));
    now.complete_from(earlier.clone());
    assert!(now.rows("packet").is_empty() && now.run_of("packet") == &now.run);
    for name in ["nic", "compare"] {
        assert_eq!((now.rows(name), now.run_of(name)), (earlier.rows(name), earlier.run_of(name)));
    }
}

/// Returns the results from which the guide was written.
fn published() -> Results {
    Results::read(&step::workspace().join(page::RESULTS)).unwrap()
}

#[test]
fn screen_names_missed_targets_and_what_was_not_measured() {
    let row = |balancer: &str, ratio: f64| {
        json!({
            "workload": "DNS", "balancer": balancer, "rate_to_peer": ratio, "targets": {"rate_to_peer": 1.0},
        })
    };
    let mut all = results("compare", json!([row("fast", 1.2), row("slow", 0.8)]));
    all.measurements.insert("scale".into(), vec![json!({"not_measured": "no pinned thread"})]);

    let screen = Screen(&all).to_string();
    let end = "Not measured in scale: no pinned thread\n\nTargets: 1 of 2 met\n  \
               missed: DNS, slow: rate, ratio to its peer 0.80, target ≥ 1\n";
    assert!(screen.ends_with(end) && !screen.contains("How fast?"), "{screen}");
}

#[test]
fn default_run_answers_three_questions_on_one_screen() {
    let screen = Screen(&results_of_default_run()).to_string();
    for question in ["How fast?", "Compared with what?", "How long is a failover?"] {
        assert!(screen.contains(question), "{screen}");
    }
    assert!(screen.lines().count() <= 60 && screen.lines().all(|line| line.chars().count() <= 100), "{screen}");
}

/// Returns the published results without what `--all` adds to the screen, and without targets, which a run may miss.
fn results_of_default_run() -> Results {
    let mut results = published();
    results.measurements.retain(|name, _| ["packet", "nic", "compare", "host-death"].contains(&name.as_str()));
    for rows in results.measurements.values_mut() {
        rows.retain(|row| row["workload"] != "DNS" && row["workload"] != "TCP download");
        rows.iter_mut().for_each(|row| row["targets"] = Value::Null);
    }
    results
}

#[test]
fn guide_is_that_of_the_published_results() {
    let guide = fs::read_to_string(step::workspace().join(page::PAGE)).unwrap();
    let fix = format!("run `cargo xtask bench --publish --from {}`", page::RESULTS);
    assert!(page::page(&published()) == Some(guide), "{fix}");
}

#[test]
fn further_measurements_get_a_section() {
    let mut all = published();
    all.measurements.insert("cpu".into(), vec![json!({"profile": "fast", "at": "idle", "cpu_pct": {"p50": 1.5}})]);
    all.measurements.insert("scale".into(), vec![json!({"not_measured": "no pinned thread"})]);

    let page = page::page(&all).unwrap();
    assert!(page.contains("| profile | at | CPU % p50 |\n|---|---|--:|\n| fast | idle | 1.50 |\n"), "{page}");
    assert!(page.contains("Not measured: no pinned thread."), "{page}");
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
    assert!(publish(&results("packet", json!([])), root).is_err());
    assert!(!root.join(page::RESULTS).exists());

    let results = published();
    publish(&results, root).unwrap();
    let block = page::readme_block(&results).unwrap();
    let expected = format!("before\n<!-- bench: begin -->\n{block}<!-- bench: end -->\nafter\n");
    assert_eq!(fs::read_to_string(&readme).unwrap(), expected);
    assert!(block.lines().count() <= 22 && block.contains(&results.run_of("nic").commit), "{block}");
    assert_eq!(page::page(&Results::read(&root.join(page::RESULTS)).unwrap()), page::page(&results));
}
