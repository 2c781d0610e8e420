use redirector_base::clock::TimeExt as _;
use redirector_policy::lease::CopyId;
use redirector_types::node::NodeId;
use redirector_types::time::Time;

use super::*;
use crate::stream::source::Link;

fn active() -> (Checkpoints, Arc<Source>) {
    let writer = Arc::<Writer>::default();
    let source = Source::new(Token(1), Default::default(), Time::now() + Duration::from_secs(3600), []);
    writer.replace(Some(source.clone()));
    (Checkpoints::new(true, writer), source)
}

fn names(checkpoints: &Checkpoints) -> Vec<String> {
    checkpoints.sections().into_iter().map(|(name, _)| name).collect()
}

#[tokio::test]
async fn refused_commit_changes_nothing() {
    let (checkpoints, source) = active();
    let commit = async |bad: Change| checkpoints.commit(vec![Change::put("good", b""), bad], Mode::Sync).await;
    assert_eq!(commit(Change::put("", b"")).await, Err(CheckpointError::Name(0)));
    let too_long = Change::put("a", &vec![0; SECTION_MAX + 1]);
    assert_eq!(commit(too_long).await, Err(CheckpointError::SectionSize("a".to_owned(), SECTION_MAX + 1)));
    let flipped = Change { data: Some(vec![1]), ..Change::put("a", &[0]) };
    assert_eq!(commit(flipped).await, Err(CheckpointError::Checksum("a".to_owned())));
    let full = |number: usize| Change::put(&format!("{number:02}"), &vec![0; SECTION_MAX - OVERHEAD - 2]);
    checkpoints.commit((0..64).map(full).collect(), Mode::Timed).await.unwrap();
    assert_eq!(commit(Change::delete("none")).await, Err(CheckpointError::TotalSize(TOTAL_MAX + 4 + OVERHEAD)));
    assert_eq!(names(&checkpoints).len(), 64);
    assert_eq!(commit(Change::delete("00")).await, Ok(()), "the commit as a whole fits");
    source.end();
    assert_eq!(commit(Change::delete("01")).await, Err(CheckpointError::NotActive));
}

#[tokio::test]
async fn commit_is_refused_without_checkpoints_and_on_a_standby() {
    for (is_enabled, error) in [(false, CheckpointError::Disabled), (true, CheckpointError::NotActive)] {
        let checkpoints = Checkpoints::new(is_enabled, Arc::default());
        assert_eq!(checkpoints.commit(vec![Change::put("call", b"x")], Mode::Timed).await, Err(error));
        assert!(names(&checkpoints).is_empty());
    }
}

#[tokio::test]
async fn timed_commits_travel_together_and_before_a_later_synchronous_one() {
    let (checkpoints, source) = active();
    let (_link, mut queue) = Link::open(&source, NodeId(2), CopyId(2)).unwrap();
    for (name, mode) in [("a", Mode::Timed), ("a", Mode::Timed), ("b", Mode::Timed), ("c", Mode::Sync)] {
        assert!(queue.is_empty());
        checkpoints.commit(vec![Change::put(name, b"x")], mode).await.unwrap();
    }
    let Operation::Commit(changes) = queue.try_recv().unwrap().1.decode().unwrap() else { panic!("no commit") };
    assert!(changes.iter().map(|(name, _)| name).eq(["a", "b", "c"]));
    checkpoints.send_timed();
    assert!(queue.is_empty());
}

#[tokio::test]
async fn flipped_bit_reaches_neither_standby_nor_application() {
    let (checkpoints, _source) = active();
    checkpoints.commit(vec![Change::put("call", &[0])], Mode::Sync).await.unwrap();
    let standby = Checkpoints::new(true, Arc::default());
    standby.replace(Epoch::default(), checkpoints.sections()).unwrap();
    let checksum = crc32c::crc32c(&[0]);
    checkpoints.state.lock().sections.insert("call".to_owned(), Arc::new(Section { data: vec![4], checksum }));
    assert_eq!(checkpoints.find_damage().as_deref(), Some("call"));
    assert_eq!(checkpoints.get("call").unwrap_err(), CheckpointError::Damaged("call".to_owned()));
    assert!(standby.replace(Epoch::default(), checkpoints.sections()).is_err());
    assert_eq!(standby.get("call").unwrap().unwrap().data, [0]);
}

#[test]
fn watcher_gets_all_changes_before_its_promotion_and_none_of_the_old_holder_after_it() {
    let standby = Checkpoints::new(true, Arc::default());
    let mut watcher = standby.watch();
    let changes = vec![validate(Change::put("call", b"x")).unwrap()];
    assert_eq!(standby.event(&mut watcher), Some(Event::State { sections: Vec::new() }));
    standby.follow(Epoch::default(), &changes).unwrap();
    standby.writer.replace(None);
    standby.announce(Some(Token(7)));
    assert!(standby.follow(Epoch::default(), &changes).is_err() && !standby.is_confirmed());
    let events: Vec<Event> = std::iter::from_fn(|| standby.event(&mut watcher)).collect();
    assert_eq!(events, [Event::Changes { changes: vec![Change::put("call", b"x")] }, Event::Promote { token: 7 }]);
    standby.announce(None);
    assert_eq!((standby.event(&mut watcher), standby.is_confirmed()), (Some(Event::Demote), false));
}
