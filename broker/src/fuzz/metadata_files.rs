//! Fuzzes the parsers of the metadata files: the initial cluster configuration, and the pinned incarnations and the
//! addresses of the peers.

use std::sync::Arc;

use bytes::Bytes;
use sequor_state::cluster::initial_state::InitialClusterConfig;
use sequor_wal::{Disk, disk::memory::MemoryDisk, fuzz::seal_sections, sections_file::MultiSectionFile};

use super::core::initial_config;

/// Parses the input as a metadata file: as the initial cluster configuration, as the pinned peer incarnations, and then
/// as the contents of one section of the initial configuration.
pub fn sections(data: &[u8]) {
    check_file(data);
    let mut fixed = data.to_vec();
    seal_sections(&mut fixed);
    check_file(&fixed);

    let valid = initial_config().encode();
    for &(id, _) in &valid {
        let content =
            |section, valid: &Bytes| if section == id { Bytes::copy_from_slice(data) } else { valid.clone() };
        check_initial_config(valid.iter().map(|(section, valid)| (*section, content(*section, valid))));
    }
}

fn check_file(content: &[u8]) {
    let disk = MemoryDisk::new();
    for name in ["pins", "genesis", "addresses"] {
        disk.replace(name, content).expect("this disk does not fail");
    }
    if let Ok(Some(file)) = MultiSectionFile::load(&disk, "genesis") {
        check_initial_config(file.sections.iter().map(|section| (section.id, section.content())));
    }
    crate::io::fuzz::fuzz_address_book(&disk);
    crate::io::fuzz::fuzz_incarnation_pins(Arc::new(disk));
}

fn check_initial_config(sections: impl Iterator<Item = (u32, Bytes)>) {
    match InitialClusterConfig::decode(sections) {
        Ok(genesis) => {
            assert!(genesis.members().iter().all(|member| member.id.0 != 0));
            assert!(genesis.members().is_sorted_by_key(|member| member.id));
            let again = genesis.encode();
            let again = InitialClusterConfig::decode(again.iter().cloned());
            assert_eq!(again, Ok(genesis));
        }
        Err(error) => assert!(!error.to_string().is_empty()),
    }
}
