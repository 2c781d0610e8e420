//! The [`Disk`] of a real node: the records of the Raft log, in one `redb` file.

use std::collections::BTreeMap;
use std::io::Read as _;
use std::os::unix::fs::MetadataExt as _;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::{fs, io};

use redb::backends::InMemoryBackend;
use redb::{
    Database, ReadableDatabase as _, ReadableTable as _, StorageBackend as _, StorageError, TableDefinition, TableError,
};
use redirector_base::file::UnknownFormat;
use rustix::fs::{FallocateFlags, fallocate};

use super::disk::{Batch, Disk, Key};

const RECORDS: TableDefinition<'_, Key, &[u8]> = TableDefinition::new("records");

/// The format of the files that `redb` writes.
const FILE_FORMAT: u8 = 3;

/// Cache size of `redb` in bytes. It is small, since the log keeps its entries in memory anyway.
const CACHE_BYTES: usize = 1 << 20;

/// Space preallocated beyond the end of the file: enough for more than a thousand changes of standby groups.
const RESERVE_BYTES: u64 = 2 << 20;

/// The errors of a disk that can still be read.
const WRITE_REFUSED: [io::ErrorKind; 3] =
    [io::ErrorKind::StorageFull, io::ErrorKind::QuotaExceeded, io::ErrorKind::ReadOnlyFilesystem];

/// A file of records.
pub(crate) struct File {
    path: PathBuf,
    /// `None` before the first use and after a failure: `redb` accepts no writes then until the file is opened again.
    database: Option<Database>,
    /// Whether it can be read on a disk that takes no write.
    reads_copy: bool,
}

impl File {
    /// A file at this path. It is created on first use.
    pub(crate) fn new(path: PathBuf) -> Self {
        Self { path, database: None, reads_copy: false }
    }

    /// As [`Self::new`], for the only member of a cluster. It has nobody to hand over to, so it needs its committed state
    /// also on a full or read-only disk. Other members stay out of Raft then: the leader must not commit an incarnation
    /// that they cannot store.
    pub(crate) fn of_only_member(path: PathBuf) -> Self {
        Self { path, database: None, reads_copy: true }
    }

    /// Runs `work` on the open database. Closes the database after a failure.
    fn with<T>(&mut self, work: impl FnOnce(&Database) -> Result<T, redb::Error>) -> io::Result<T> {
        let database = match self.database.take() {
            Some(database) => database,
            None => catch_panic(|| open(&self.path)).map_err(|error| self.with_path(error))?,
        };
        let result = catch_panic(|| work(&database));
        match &result {
            Ok(_) => self.database = Some(database),
            Err(_) => close(database),
        }
        reserve(&self.path);
        result.map_err(|error| self.with_path(error))
    }

    fn with_path(&self, error: io::Error) -> io::Error {
        io::Error::new(error.kind(), format!("{}: {error}", self.path.display()))
    }
}

fn open(path: &PathBuf) -> Result<Database, redb::Error> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory).map_err(StorageError::from)?;
    }
    let is_new = !fs::exists(path).map_err(StorageError::from)?;
    let database = Database::builder().set_cache_size(CACHE_BYTES).create(path);
    if is_new && database.is_err() {
        // A full disk leaves a part of the file, which would count as a damaged log.
        let _ = fs::remove_file(path);
    }
    if database.is_err()
        && let Some(found) = newer_file_format(path)
    {
        let unknown = UnknownFormat::version(found, FILE_FORMAT);
        return Err(redb::Error::Io(io::Error::other(format!("the database was {unknown}"))));
    }
    Ok(database?)
}

/// Opens a copy in memory, since `redb` writes to a file that it opens, and must repair it after a crash.
fn open_copy(path: &Path) -> Result<Database, redb::Error> {
    let bytes = match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        read => read.map_err(StorageError::from)?,
    };
    let copy = InMemoryBackend::new();
    copy.set_len(bytes.len() as u64).and_then(|()| copy.write(0, &bytes)).map_err(StorageError::from)?;
    Ok(Database::builder().set_cache_size(CACHE_BYTES).create_with_backend(copy)?)
}

fn read_records(database: &Database) -> Result<BTreeMap<Key, Vec<u8>>, redb::Error> {
    let transaction = database.begin_read()?;
    let table = match transaction.open_table(RECORDS) {
        Err(TableError::TableDoesNotExist(_)) => return Ok(BTreeMap::new()),
        table => table?,
    };
    let mut records = BTreeMap::new();
    for record in table.iter()? {
        let (key, bytes) = record?;
        records.insert(key.value(), bytes.value().to_vec());
    }
    Ok(records)
}

/// Returns the format of a file that a newer `redb` has written, since `redb` reports that as corruption. Both commit
/// slots of the header start with the format. Damage would hardly change them alike.
fn newer_file_format(path: &Path) -> Option<u8> {
    let mut header = [0; 256];
    fs::File::open(path).ok()?.read_exact(&mut header).ok()?;
    let (first, second) = (header[64], header[192]);
    (header.starts_with(b"redb") && first == second && first > FILE_FORMAT).then_some(first)
}

/// Allocates the holes of the file, and its reserve. So a failover can be committed while other files fill the disk.
///
/// Call it after each use: `redb` grows the file without allocating, and frees the reserve when it shrinks the file.
fn reserve(path: &Path) {
    let Ok(metadata) = fs::metadata(path) else { return };
    let wanted = metadata.len() + RESERVE_BYTES;
    if metadata.blocks() * 512 < wanted
        && let Ok(file) = fs::File::options().write(true).open(path)
    {
        // The disk may be full already, or its file system cannot do it. The log works without a reserve.
        let _ = fallocate(&file, FallocateFlags::KEEP_SIZE, 0, wanted);
    }
}

/// Maps errors to [`io::Error`]. `redb` panics on some damaged files; these count as damage too.
fn catch_panic<T>(work: impl FnOnce() -> Result<T, redb::Error>) -> io::Result<T> {
    match catch_unwind(AssertUnwindSafe(work)) {
        Ok(Ok(result)) => Ok(result),
        Ok(Err(redb::Error::Io(error))) if error.kind() != io::ErrorKind::UnexpectedEof => Err(error),
        Ok(Err(error @ (redb::Error::DatabaseAlreadyOpen | redb::Error::UpgradeRequired(_)))) => {
            Err(io::Error::other(error))
        }
        Ok(Err(error)) => Err(io::Error::new(io::ErrorKind::InvalidData, error)),
        Err(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "the file is damaged")),
    }
}

/// Closes the database. Closing also writes, and may fail on a damaged file; the next open reports that.
fn close(database: Database) {
    let _ = catch_panic(|| {
        drop(database);
        Ok(())
    });
}

impl Drop for File {
    fn drop(&mut self) {
        if let Some(database) = self.database.take() {
            close(database);
            reserve(&self.path);
        }
    }
}

impl Disk for File {
    fn read(&mut self) -> io::Result<BTreeMap<Key, Vec<u8>>> {
        match self.with(read_records) {
            Err(error) if self.reads_copy && WRITE_REFUSED.contains(&error.kind()) => {
                catch_panic(|| read_records(&open_copy(&self.path)?)).map_err(|error| self.with_path(error))
            }
            read => read,
        }
    }

    fn write(&mut self, batch: &Batch) -> io::Result<()> {
        self.with(|database| {
            let mut transaction = database.begin_write()?;
            // With one-phase commits a crash could restore the commit before the last one, and with it an older vote.
            transaction.set_two_phase_commit(true);
            {
                let mut table = transaction.open_table(RECORDS)?;
                for range in &batch.drops {
                    table.retain_in(range.clone(), |_, _| false)?;
                }
                for (key, bytes) in &batch.puts {
                    table.insert(key, bytes.as_slice())?;
                }
            }
            transaction.commit()?;
            Ok(())
        })
    }

    fn set_aside(&mut self) -> io::Result<()> {
        self.database.take().into_iter().for_each(close);
        match fs::rename(&self.path, self.path.with_extension("damaged")) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => Err(self.with_path(error)),
            _ => Ok(()),
        }
    }
}
