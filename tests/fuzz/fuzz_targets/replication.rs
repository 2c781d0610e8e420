#![no_main]

libfuzzer_sys::fuzz_target!(|data: &[u8]| {
    let storage = tempfile::tempdir_in("/dev/shm").expect("/dev/shm is writable");
    redirector_standby::fuzz(storage.path(), data);
});
