//! A probe that cannot start leaves no other probe behind.

use redirector_tables::desired::checks::VipPath;

use super::*;

#[tokio::test]
async fn probes_survive_a_failed_change_and_end_with_the_next() {
    let listeners = [listen().await, listen().await];
    // This directory has no maps, which a probe of a VIP needs.
    let mut prober = Prober::new(Path::new("/"));
    let [old, new] = listeners.each_ref().map(|(_, port)| target(tcp(*port), Duration::from_millis(40)));
    let vips = Some(VipPath { path: Default::default(), ifindex: 1, mac: 0, vips: Vec::new() });
    let unusable = Target { vips, ..old.clone() };
    let before = prober.configure(BTreeMap::from([(1, old.clone())])).unwrap();

    for _ in 0..3 {
        let targets = BTreeMap::from([(1, old.clone()), (2, new.clone()), (3, unusable.clone())]);
        assert!(prober.configure(targets).is_err());
        assert_eq!(prober.tasks(), 2, "no probe runs twice");
    }
    let after = prober.configure(BTreeMap::from([(1, old)])).unwrap();
    assert!(Arc::ptr_eq(&before[&1], &after[&1]), "the old probe has kept its results");

    prober.configure(BTreeMap::new()).unwrap();
    wait_until("all probes have ended", || prober.tasks() == 0).await;
}
