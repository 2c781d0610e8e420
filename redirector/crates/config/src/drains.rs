//! Drains by command. They outlast files and rollbacks that do not set the backend's `state` themselves.
//!
//! Such a drain is a `state` in the committed text, like one that a file has set. A comment at the end of the text tells
//! the two apart. So the drain is stored, replicated and backed up with its version, in a form that each release reads:
//!
//! ```text
//! # Until `redirector undrain`: web/b3 draining
//! ```

use std::collections::BTreeMap;

use clap::ValueEnum as _;

use crate::edit::{backends_with_field, edit_backends};
use crate::{
    BackendConfig, BackendState, EditAction, EditError, NamedObjects, ObjectEdit, ObjectKind, PoolConfig, Renames,
    ResolvedBackends,
};

/// Start of the comment that lists a drain.
const COMMENT: &str = "# Until `redirector undrain`: ";
/// Its last word if the backend is listed only for the drain.
const FROM_DNS: &str = "dns";

/// The text of a configuration, and the objects that were read from it.
#[derive(Clone, Copy, Debug)]
pub struct ParsedText<'a> {
    pub text: &'a str,
    pub objects: NamedObjects<'a>,
}

/// A backend that a command has taken out of service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Drain {
    pool: String,
    backend: String,
    state: BackendState,
    /// Whether the backend is listed only for this drain. It overrides the one from its pool's DNS name.
    is_from_dns: bool,
}

/// A text with the drains of the running configuration.
#[derive(Debug)]
pub struct DrainedText {
    pub text: String,
    pub drains: Vec<Drain>,
}

impl Drain {
    /// Returns the name of its backend, as `POOL/NAME`.
    pub fn name(&self) -> String {
        format!("{}/{}", self.pool, self.backend)
    }

    /// Returns whether its backend is listed only for this drain.
    pub fn is_from_dns(&self) -> bool {
        self.is_from_dns
    }

    /// Returns the drains that the comments of a text list. In a committed text, all of them are in effect.
    pub fn listed_in(text: &str) -> impl Iterator<Item = Self> {
        text.lines().filter_map(Self::parse)
    }

    fn parse(line: &str) -> Option<Self> {
        let mut words = line.strip_prefix(COMMENT)?.split_whitespace();
        let (pool, backend) = words.next()?.split_once('/')?;
        let state = BackendState::from_str(words.next()?, false).ok()?;
        let is_from_dns = words.next() == Some(FROM_DNS);
        Some(Self { pool: pool.to_owned(), backend: backend.to_owned(), state, is_from_dns })
    }

    fn comment(&self) -> String {
        let comment = format!("{COMMENT}{} {}", self.name(), state_name(self.state));
        if self.is_from_dns { format!("{comment} {FROM_DNS}\n") } else { comment + "\n" }
    }

    fn is_of(&self, pool: &str, backend: &str) -> bool {
        self.pool == pool && self.backend == backend
    }

    fn edit(&self, action: EditAction) -> ObjectEdit {
        ObjectEdit { kind: ObjectKind::Backend, name: self.name(), action }
    }

    /// Returns the edit that ends it.
    fn end(&self) -> ObjectEdit {
        self.edit(if self.is_from_dns { EditAction::Remove } else { EditAction::Set(vec!["state=".to_owned()]) })
    }
}

/// Where a backend is in another version of the configuration.
struct Counterpart<'a> {
    pool: &'a PoolConfig,
    /// `None` if the pool does not list it there.
    backend: Option<&'a BackendConfig>,
}

impl<'a> ParsedText<'a> {
    /// Returns its drains by command. A comment does not count if someone has edited the backend's state since.
    pub fn drains(self) -> Vec<Drain> {
        if !self.text.contains(COMMENT) {
            return Vec::new();
        }
        Drain::listed_in(self.text)
            .filter(|drain| self.backend(drain).is_some_and(|backend| backend.state == drain.state))
            .collect()
    }

    /// Returns this text, which is to replace `running`, with the drains that go on and without those that have ended.
    /// `None` if neither has any.
    ///
    /// A drain that this text lists is not its own: it is a copy from `get config`, or an earlier version.
    pub fn with_drains_of(self, running: ParsedText<'_>) -> Result<Option<DrainedText>, EditError> {
        let (copied, present) = (self.drains(), running.drains());
        if copied.is_empty() && present.is_empty() {
            return Ok(None);
        }

        let mut drains = Vec::new();
        let mut edits: BTreeMap<String, Vec<ObjectEdit>> = BTreeMap::new();
        let mut with_state = BTreeMap::new();
        for old in &present {
            let (Some(backend), Some(new)) = (running.backend(old), running.counterpart(old, self)) else { continue };
            let pool = new.pool.name.clone();
            let Some(listed) = new.backend else {
                // Without its table, the server would return from DNS.
                if new.pool.dns.is_some() && backend.dns.is_none() {
                    let drain = Drain { pool: pool.clone(), is_from_dns: true, ..old.clone() };
                    edits.entry(pool).or_default().push(drain.edit(add(backend, drain.state)));
                    drains.push(drain);
                }
                continue;
            };

            if !with_state.contains_key(&pool) {
                with_state.insert(pool.clone(), backends_with_field(self.text, &pool, "state")?);
            }
            let copy = copied.iter().find(|copy| copy.is_of(&pool, &listed.name));
            let has_own_state = copy.is_none() && with_state[&pool].contains(&listed.name);
            let is_from_dns = copy.is_some_and(|copy| copy.is_from_dns);
            let drain = Drain { pool: pool.clone(), backend: listed.name.clone(), state: old.state, is_from_dns };
            if listed.state == drain.state {
                drains.push(drain);
            } else if !has_own_state {
                edits.entry(pool).or_default().push(drain.edit(EditAction::Set(vec![state_field(drain.state)])));
                drains.push(drain);
            }
        }

        for copy in copied {
            if drains.iter().any(|drain| drain.is_of(&copy.pool, &copy.backend)) {
                continue;
            }
            // Only a backend that runs can have been undrained. One that returns after its removal is still drained.
            if self.counterpart(&copy, running).is_some_and(|old| old.backend.is_some() || copy.is_from_dns) {
                edits.entry(copy.pool.clone()).or_default().push(copy.end());
            } else {
                drains.push(copy);
            }
        }

        let edit = |text: String, (pool, edits): (&String, &Vec<ObjectEdit>)| edit_backends(&text, pool, edits);
        let text = edits.iter().try_fold(self.text.to_owned(), edit)?;
        Ok(Some(DrainedText { text: with_comments(&text, &drains), drains }))
    }

    /// Returns this text, which a command has made of `running`, with the comments for its drains.
    pub fn after_command(self, running: ParsedText<'_>, resolved: &ResolvedBackends) -> String {
        let mut drains = Vec::new();
        for old in running.drains() {
            let Some(Counterpart { pool, backend: Some(backend) }) = running.counterpart(&old, self) else { continue };
            drains.push(Drain { pool: pool.name.clone(), backend: backend.name.clone(), state: backend.state, ..old });
        }
        for (old_pool, pool) in running.objects.changed_pools(self.objects) {
            for backend in pool.backends.iter().filter(|backend| backend.state != BackendState::Active) {
                let old = same_backend(backend, pool, old_pool);
                let is_known = drains.iter().any(|drain| drain.is_of(&pool.name, &backend.name));
                if is_known || old.is_some_and(|old| old.state == backend.state) {
                    continue;
                }
                drains.push(Drain {
                    pool: pool.name.clone(),
                    backend: backend.name.clone(),
                    state: backend.state,
                    is_from_dns: old.is_none() && from_dns(old_pool, &backend.name, resolved).is_some(),
                });
            }
        }
        drains.retain(|drain| drain.state != BackendState::Active);
        with_comments(self.text, &drains)
    }

    /// Returns the edit that sets the state of a backend from a pool's DNS name. Such a backend has a table only while it
    /// is drained. Any other edit is returned as it is.
    pub fn edit_for_dns(self, edit: &ObjectEdit, resolved: &ResolvedBackends) -> ObjectEdit {
        let action = self.action_for_dns(edit, resolved).unwrap_or_else(|| edit.action.clone());
        ObjectEdit { action, ..edit.clone() }
    }

    fn action_for_dns(self, edit: &ObjectEdit, resolved: &ResolvedBackends) -> Option<EditAction> {
        let (ObjectKind::Backend, EditAction::Set(fields)) = (edit.kind, &edit.action) else { return None };
        let [field] = &fields[..] else { return None };
        let state = match field.strip_prefix("state=")? {
            "" => BackendState::Active,
            state => BackendState::from_str(state, false).ok()?,
        };
        let (pool, name) = edit.name.split_once('/')?;
        let pool = self.pool(pool)?;
        if pool.backends.iter().any(|backend| backend.name == name) {
            let is_from_dns = self.drains().iter().any(|drain| drain.is_of(&pool.name, name) && drain.is_from_dns);
            return (is_from_dns && state == BackendState::Active).then_some(EditAction::Remove);
        }
        let backend = from_dns(pool, name, resolved)?;
        Some(if state == BackendState::Active { EditAction::Forget } else { add(&backend, state) })
    }

    fn pool(self, name: &str) -> Option<&'a PoolConfig> {
        self.objects.pools.iter().find(|pool| pool.name == name).map(|pool| &**pool)
    }

    fn backend(self, drain: &Drain) -> Option<&'a BackendConfig> {
        self.pool(&drain.pool)?.backends.iter().find(|backend| backend.name == drain.backend)
    }

    /// Finds the backend of one of its drains in another version. It follows renames. `None` if the pool is missing.
    fn counterpart<'b>(self, drain: &Drain, other: ParsedText<'b>) -> Option<Counterpart<'b>> {
        let renamed = || other.pool(Renames::between(self.objects, other.objects).pools.get(&drain.pool)?);
        let pool = other.pool(&drain.pool).or_else(renamed)?;
        Some(Counterpart { pool, backend: same_backend(self.backend(drain)?, self.pool(&drain.pool)?, pool) })
    }
}

/// Finds a backend of `pool` in another version of that pool: by its name, or else by its server under a new name.
fn same_backend<'a>(backend: &BackendConfig, pool: &PoolConfig, other: &'a PoolConfig) -> Option<&'a BackendConfig> {
    let is_renamed = |new: &&BackendConfig| {
        (new.address, &new.dns, new.port) == (backend.address, &backend.dns, backend.port)
            && pool.backends.iter().all(|old| old.name != new.name)
    };
    other.backends.iter().find(|new| new.name == backend.name).or_else(|| other.backends.iter().find(is_renamed))
}

/// Returns a backend that a pool has only from its DNS name. The pool must not list one of this name.
fn from_dns(pool: &PoolConfig, name: &str, resolved: &ResolvedBackends) -> Option<BackendConfig> {
    // A listed backend with a name in place of its address is called `NAME@ADDRESS`.
    let found = resolved.backends_of(pool).find(|backend| backend.name == name && !name.contains('@'));
    found.map(|backend| backend.into_owned())
}

/// Returns the action that lists a backend's server with this state.
fn add(backend: &BackendConfig, state: BackendState) -> EditAction {
    let mut fields = vec![format!("address={}", backend.address), state_field(state)];
    fields.extend(backend.port.map(|port| format!("port={port}")));
    EditAction::Add(fields)
}

fn state_field(state: BackendState) -> String {
    format!("state={}", state_name(state))
}

fn state_name(state: BackendState) -> String {
    state.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
}

/// Returns a text in which the states of drained backends count as its own.
pub fn without_drain_comments(text: &str) -> String {
    text.split_inclusive('\n').filter(|line| !line.starts_with(COMMENT)).collect()
}

/// Replaces the comments that list drains. They go to the end, so that errors name the lines of the operator's file.
fn with_comments(text: &str, drains: &[Drain]) -> String {
    let mut text = without_drain_comments(text);
    if !drains.is_empty() && !text.ends_with('\n') {
        text.push('\n');
    }
    text.extend(drains.iter().map(Drain::comment));
    text
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, DnsRecord, backends_of_records, parse};

    const FILE: &str = "[[pool]]\nname = \"web\"\n\
                        [[pool.backend]]\nname = \"b1\"\naddress = \"10.0.0.1\"\n\
                        [[pool.backend]]\nname = \"b2\"\naddress = \"10.0.0.2\"\n";
    const INLINE: &str = "pool = [{ name = 'web', backend = [{ name = 'b1', address = '10.0.0.1' }, \
                          { name = 'b2', address = '10.0.0.2' }] }]";
    const BY_DNS: &str = "[[pool]]\nname = \"web\"\ndns = \"web.example.org\"\n";

    /// A running configuration. DNS gives 10.0.0.7 and 10.0.0.8.
    struct Site {
        text: String,
        resolved: ResolvedBackends,
    }

    fn config(text: &str) -> Config {
        parse("test", &format!("{text}\n[[interface]]\nname = \"eth0\"\n")).unwrap()
    }

    impl Site {
        fn new(text: &str) -> Self {
            let config = config(text);
            let records = [7, 8].map(|host| DnsRecord { address: [10, 0, 0, host].into(), port: None, weight: 1 });
            let answers = [("web".to_owned(), backends_of_records(&config, &config.pools[0], None, &records).0)];
            Self {
                text: text.to_owned(),
                resolved: ResolvedBackends::default().updated(&answers.into(), &config.pools),
            }
        }

        fn run(&mut self, kind: ObjectKind, name: &str, action: EditAction) {
            let before = config(&self.text);
            let running = ParsedText { text: &self.text, objects: before.named() };
            let edit = running.edit_for_dns(&ObjectEdit { kind, name: name.to_owned(), action }, &self.resolved);
            let text = edit.apply(&self.text).unwrap();
            self.text =
                ParsedText { text: &text, objects: config(&text).named() }.after_command(running, &self.resolved);
        }

        fn set(&mut self, backend: &str, field: &str) {
            self.run(ObjectKind::Backend, backend, EditAction::Set(vec![field.to_owned()]));
        }

        /// Applies a file, and returns the backends that are out of service afterwards.
        fn apply(&mut self, file: &str) -> Vec<String> {
            let (before, next) = (config(&self.text), config(file));
            let running = ParsedText { text: &self.text, objects: before.named() };
            let drained = ParsedText { text: file, objects: next.named() }.with_drains_of(running).unwrap();
            self.text = drained.map_or(file.to_owned(), |drained| drained.text);

            let config = config(&self.text);
            let pool = &config.pools[0];
            let drained = self.resolved.backends_of(pool).filter(|backend| backend.state != BackendState::Active);
            drained.map(|backend| format!("{}/{} {:?}", pool.name, backend.name, backend.state)).collect()
        }
    }

    #[test]
    fn drain_outlasts_files_until_it_is_ended() {
        for file in [FILE, INLINE, &FILE.replace('\n', "\r\n"), &FILE.replace("\"10.0.0.2\"", "\"b2.example.org\"")] {
            let mut site = Site::new(file);
            site.set("web/b2", "state=draining");
            let drained = config(&site.text);
            for _ in 0..2 {
                site.apply(file);
                assert_eq!(config(&site.text), drained, "{file}");
            }
            site.set("web/b2", "state=out");
            site.set("web/b1", "weight=2");
            site.apply(file);
            assert_eq!(config(&site.text).pools[0].backends[1].state, BackendState::Out, "{file}");

            site.set("web/b2", "state=");
            site.apply(file);
            assert_eq!(site.text, file);
        }
    }

    #[test]
    fn state_in_a_file_wins_and_ends_with_its_line() {
        let mut site = Site::new(FILE);
        site.set("web/b2", "state=draining");
        assert!(site.apply(&format!("{FILE}state = \"active\"\n")).is_empty());
        assert!(site.apply(FILE).is_empty());

        assert_eq!(site.apply(&format!("{FILE}state = \"draining\"\n")), ["web/b2 Draining"]);
        // `drain` also serves to wait for the file's drain.
        site.set("web/b2", "state=draining");
        site.set("web/b2", "weight=2");
        assert!(site.apply(FILE).is_empty());
    }

    #[test]
    fn copy_of_the_running_text_neither_ends_nor_repeats_a_drain() {
        let mut site = Site::new(FILE);
        site.set("web/b2", "state=draining");
        let copy = site.text.clone();
        assert_eq!(site.apply(&copy), ["web/b2 Draining"]);
        assert_eq!(site.text, copy);
        assert_eq!(site.apply(FILE), ["web/b2 Draining"]);
        site.set("web/b2", "state=");
        assert!(site.apply(&copy).is_empty());
        assert_eq!(site.text, FILE);

        site.set("web/b2", "state=draining");
        assert!(site.apply(&copy.replace("\"draining\"", "\"active\"")).is_empty());
    }

    #[test]
    fn drain_follows_renames_and_returns_with_a_removed_backend() {
        let mut site = Site::new(FILE);
        site.set("web/b2", "state=draining");
        let drained = site.text.clone();
        assert_eq!(site.apply(&FILE.replace("web", "www").replace("b2", "b9")), ["www/b9 Draining"]);
        site.set("www/b9", "name=b8");
        site.run(ObjectKind::Pool, "www", EditAction::Set(vec!["name=app".to_owned()]));
        assert_eq!(site.apply(FILE), ["web/b2 Draining"]);

        assert!(site.apply(&FILE.replace("b2", "b3").replace("10.0.0.2", "10.0.0.3")).is_empty());
        assert_eq!(site.apply(&drained), ["web/b2 Draining"]);
        assert_eq!(site.apply(FILE), ["web/b2 Draining"]);
    }

    #[test]
    fn backend_from_dns_is_listed_only_while_it_is_drained() {
        let mut site = Site::new(BY_DNS);
        site.set("web/10.0.0.7", "state=draining");
        let copy = site.text.clone();
        for file in [BY_DNS, &copy] {
            assert_eq!(site.apply(file), ["web/10.0.0.7 Draining"]);
        }
        for _ in 0..2 {
            site.set("web/10.0.0.7", "state=");
            assert_eq!(site.text, BY_DNS);
        }
        assert!(site.apply(&copy).is_empty() && site.text == BY_DNS, "{}", site.text);

        site.run(ObjectKind::Backend, "web/old", EditAction::Add(vec!["address=10.0.0.8".to_owned()]));
        site.set("web/old", "state=draining");
        assert_eq!(site.apply(BY_DNS), ["web/old Draining"]);
    }

    #[test]
    fn undrain_keeps_a_table_of_the_operator() {
        let file = format!("{BY_DNS}[[pool.backend]]\nname = \"10.0.0.7\"\naddress = \"10.0.0.7\"\nweight = 5\n");
        let mut site = Site::new(&file);
        site.set("web/10.0.0.7", "state=draining");
        site.set("web/10.0.0.7", "state=");
        assert_eq!(site.text, file);
    }
}
