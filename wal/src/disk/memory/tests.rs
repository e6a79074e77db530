//! Tests of the in-memory disk's behaviour after crashes, kills and injected faults.

use super::*;

fn file_with_unsynced_writes(disk: &MemoryDisk) -> Arc<dyn FixedSizeFile> {
    let region = disk.create("file", 4096).unwrap();
    region.write_at(512, &[Bytes::from(vec![1; 1024]), Bytes::from(vec![2; 512])]).unwrap();
    region
}

#[test]
fn a_crash_keeps_or_loses_each_unsynced_sector() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..64 {
        let disk = MemoryDisk::new();
        file_with_unsynced_writes(&disk);
        disk.simulate_power_failure(seed);
        let image = disk.file_content("file").unwrap();
        seen.insert((image[512], image[1024], image[1536]));
    }
    assert_eq!(seen.len(), 8, "three sectors, kept or lost, each on its own");
}

#[test]
fn append_at_zeroes_the_rest_of_the_page() {
    let disk = MemoryDisk::new();
    let region = disk.create("file", 8192).unwrap();
    for at in [1024, 3000, 4096] {
        region.write_at(at, &[Bytes::from_static(b"there")]).unwrap();
    }
    region.sync().unwrap();
    region.append_at(512, &[Bytes::from(vec![1; 512])]).unwrap();
    let image = disk.file_content("file").unwrap();
    assert_eq!((image[1023], image[1024], image[3000], &image[4096..4101]), (1, 0, 0, &b"there"[..]));

    disk.simulate_power_failure(1);
    let kept = disk.file_content("file").unwrap()[1024];
    assert!(kept == 0 || kept == b't', "a crash keeps either the zeros or the old data");
    assert!(disk.open("file").unwrap().append_at(8192, &[Bytes::from_static(b"x")]).is_err());
}

#[test]
fn synced_data_survives_every_crash() {
    for seed in 0..32 {
        let disk = MemoryDisk::new();
        let region = file_with_unsynced_writes(&disk);
        region.sync().unwrap();
        disk.simulate_power_failure(seed);
        assert_eq!(&disk.file_content("file").unwrap()[1535..1537], [1, 2]);
    }
}

#[test]
fn durable_image_holds_only_synced_data() {
    let disk = MemoryDisk::new();
    let region = file_with_unsynced_writes(&disk);
    assert_eq!(disk.durable_file_content("file").unwrap(), vec![0; 4096]);

    region.sync().unwrap();
    assert_eq!(disk.durable_file_content("file"), disk.file_content("file"));
    assert_eq!(disk.durable_file_content("another"), None);

    region.write_at(0, &[Bytes::from(vec![3; 512])]).unwrap();
    let kept = disk.durable_copy();
    assert_eq!(kept.file_content("file"), disk.durable_file_content("file"));
    assert_ne!(kept.file_content("file"), disk.file_content("file"));
    kept.open("file").unwrap().write_at(0, &[Bytes::from(vec![4; 512])]).unwrap();
    assert_eq!(disk.file_content("file").unwrap()[0], 3, "the copy is independent");
}

#[test]
fn crash_after_kill_can_still_lose_unsynced_writes() {
    let disk = MemoryDisk::new();
    file_with_unsynced_writes(&disk);
    disk.simulate_process_kill();
    assert_eq!(disk.file_content("file").unwrap()[512], 1);

    let lost = (0..32).any(|seed| {
        let disk = MemoryDisk::new();
        file_with_unsynced_writes(&disk);
        disk.simulate_process_kill();
        disk.simulate_power_failure(seed);
        disk.file_content("file").unwrap()[512] == 0
    });
    assert!(lost);
}

#[test]
fn regions_opened_before_a_kill_are_invalid() {
    let disk = MemoryDisk::new();
    let region = file_with_unsynced_writes(&disk);
    disk.simulate_process_kill();
    assert!(region.sync().is_err());
    assert!(region.read(0, 1).is_err());
    assert!(disk.open("file").unwrap().read(0, 1).is_ok());
}

#[test]
fn injected_fault_fails_all_operations_until_a_crash() {
    let disk = MemoryDisk::new();
    let region = file_with_unsynced_writes(&disk);
    disk.fail_nth_sync(1);
    assert!(region.sync().is_err());
    assert!(region.write_at(0, &[Bytes::from_static(b"x")]).is_err());
    assert!(disk.list().is_err());
    disk.simulate_power_failure(1);
    assert_eq!(disk.list().unwrap(), ["file"]);
}

#[test]
fn replace_is_atomic_under_every_fault() {
    for seed in 0..16 {
        for fail in 1..=3 {
            let disk = MemoryDisk::new();
            disk.replace("small", &[1; 2000]).unwrap();
            match fail {
                1 => disk.fail_nth_write(1),
                syncs => disk.fail_nth_sync(syncs - 1),
            }
            assert!(disk.replace("small", &[2; 3000]).is_err());
            disk.simulate_power_failure(seed);
            let content = disk.read("small").unwrap().unwrap();
            assert!(content == vec![1; 2000] || content == vec![2; 3000], "seed {seed}, fault {fail}");
        }
    }
}

#[test]
fn a_flipped_bit_and_overwritten_bytes_survive_a_crash() {
    let disk = MemoryDisk::new();
    file_with_unsynced_writes(&disk);
    disk.flip_bit("file", 512, 3);
    disk.overwrite_durably("file", 4000, b"edited");
    disk.simulate_power_failure(5);
    let image = disk.file_content("file").unwrap();
    assert!(image[512] == 1 ^ 8 || image[512] == 8);
    assert_eq!(&image[4000..4006], b"edited");
}

#[test]
fn rename_is_atomic_across_a_crash() {
    let mut seen = std::collections::BTreeSet::new();
    for seed in 0..16 {
        let disk = MemoryDisk::new();
        disk.replace("old", b"content").unwrap();
        disk.replace("new", b"replaced").unwrap();
        disk.fail_nth_sync(1);
        disk.rename("old", "new").unwrap_err();
        disk.simulate_power_failure(seed);

        let [old, new] = ["old", "new"].map(|name| disk.read(name).unwrap());
        match &old {
            Some(content) => {
                assert_eq!((&content[..], &new.unwrap()[..]), (&b"content"[..], &b"replaced"[..]));
            }
            None => assert_eq!(new.unwrap(), "content"),
        }
        seen.insert(old.is_some());
    }
    assert_eq!(seen.len(), 2, "a crash can leave either");
}
