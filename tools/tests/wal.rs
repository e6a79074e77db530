//! `wal verify` and `wal dump`: what they find, what they print, and that they change nothing.

use std::{
    fs::{self, OpenOptions},
    hash::{BuildHasher as _, RandomState},
    io::{BufRead as _, BufReader, Write as _},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::{Output, Stdio},
};

use bytes::{Bytes, BytesMut};
use sequor_broker::core::CoreStartupState;
use sequor_client::protocol::{BrokerId, Epoch, MemberChange, Offset, batch::Batch};
use sequor_state::{
    entry_effects::{AppendOp, EntryEffect, LoggedOp},
    ops::ChangeMember,
};
use sequor_wal::{Checkpoint, EntryKind, IoPriority};
use serde_json::Value;

use crate::{
    cluster::{
        Cluster,
        append_process::{AppendProcess, Input, assert_log_is},
        sequor, stderr_of,
    },
    log_fixture::{ClusterFixture, LogBuilder, fingerprint, flip_bit, segment_path},
};

fn run_wal(args: &[&str], directories: &[&Path]) -> Output {
    sequor().arg("wal").args(args).args(directories).output().unwrap()
}

fn stdout_of(output: &Output) -> String {
    String::from_utf8(output.stdout.clone()).unwrap()
}

/// Runs `wal verify` with JSON output. Asserts that it exits with `code` and changes nothing.
fn verify(directories: &[&Path], code: i32) -> Value {
    let before: Vec<_> = directories.iter().map(|directory| fingerprint(directory)).collect();
    let output = run_wal(&["verify", "-o", "json"], directories);
    assert_eq!(output.status.code(), Some(code), "{}{}", stdout_of(&output), stderr_of(&output));
    let after: Vec<_> = directories.iter().map(|directory| fingerprint(directory)).collect();
    assert!(before == after, "verify changes nothing");
    let printed: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(printed["valid"], code == 0, "{printed}");
    printed
}

/// Returns the file and the offset of each finding.
fn finding_locations(printed: &Value) -> Vec<(String, u64)> {
    let damage = printed["directories"][0]["corruptions"].as_array().unwrap();
    let location = |finding: &Value| {
        let words = ["expected", "found"].map(|word| finding[word].as_str().unwrap().is_empty());
        assert_eq!(words, [false, false], "{finding}");
        (finding["file"].as_str().unwrap().to_owned(), finding["offset"].as_u64().unwrap())
    };
    damage.iter().map(location).collect()
}

/// Runs `wal dump` with JSON output, and asserts that it exits with `code`.
fn dump_json(data: &Path, args: &[&str], code: i32) -> Vec<Value> {
    let output = run_wal(&[&["dump", "-o", "json"], args].concat(), &[data]);
    assert_eq!(output.status.code(), Some(code), "{}", stderr_of(&output));
    stdout_of(&output).lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

fn lines_of_type<'a>(lines: &'a [Value], kind: &str) -> Vec<&'a Value> {
    lines.iter().filter(|line| line["type"] == kind).collect()
}

/// Writes a log of a few segments that ends with a sync marker.
fn write_sample_log(fixture: &ClusterFixture, broker: u64) {
    let mut builder = fixture.log_builder(broker);
    builder.write_entry(EntryKind::Normal, "");
    builder.open_producer();
    for number in 0..30 {
        builder.append(&[&format!("{number} of broker"), &"long ".repeat(60)]);
    }
    builder.write_sync_marker();
    builder.save();
}

#[test]
fn directories_of_a_real_cluster_are_valid_and_identical() {
    let mut cluster = Cluster::start();
    let lines: String = (0..3000).map(|number| format!("line {number}\n")).collect();
    let input = Input::new(lines.clone().into_bytes());
    let leader = cluster.wait_for_leader();
    let mut append = AppendProcess::start(&cluster, "import/1", 20, &input);
    append.feed(2000);
    append.wait_for_offset(1000);
    cluster.kill(leader);
    append.feed(3000);
    append.wait_for_offset(2500);
    cluster.launch(leader);
    append.finish();
    cluster.wait_until_converged();
    let data: Vec<_> = (1..=3).map(|id| cluster.path(&format!("made/broker-{id}"))).collect();
    let directories: Vec<_> = data.iter().map(PathBuf::as_path).collect();

    let in_use = run_wal(&["verify"], &directories[..1]);
    assert_eq!(in_use.status.code(), Some(3), "{}", stderr_of(&in_use));
    assert!(stderr_of(&in_use).contains("in use by another process"), "{}", stderr_of(&in_use));
    assert_eq!(run_wal(&["dump"], &directories[..1]).status.code(), Some(3));
    assert_log_is(&cluster, lines.as_bytes());

    cluster.kill_all();
    let printed = verify(&directories, 0);
    for (id, directory) in (1..).zip(printed["directories"].as_array().unwrap()) {
        assert_eq!(directory["broker"], id);
        assert_eq!(directory["corruption_count"], 0);
        assert_eq!(directory["first_index"], 1);
        assert_eq!(directory["records"], 3000);
        assert!(directory["batches"].as_u64() >= Some(150), "{directory}");
        assert_eq!(directory["entries"], directory["last_index"]);
        let vote = directory["vote"]["term"].as_u64();
        assert!(vote >= directory["term"].as_u64() && vote >= Some(2), "{directory}");
    }
    let common = &printed["comparison"];
    assert_eq!(common["same"], true);
    let all = common["committed_in_all"].as_u64();
    let two = common["committed_in_two"].as_u64();
    assert!(all > Some(0) && two >= all, "{common}");

    let table = run_wal(&["verify"], &directories);
    assert_eq!(table.status.code(), Some(0));
    for word in ["unproven tail", "broker-3", "no corruption", "the committed entries are identical"] {
        assert!(stdout_of(&table).contains(word), "{word} is not in {}", stdout_of(&table));
    }

    for broker in 0..3 {
        cluster.launch(broker);
    }
    cluster.wait_until_converged();
    assert_log_is(&cluster, lines.as_bytes());
}

#[test]
fn flipped_bit_in_any_synced_block_is_found_and_stops_the_broker() {
    let fixture = ClusterFixture::new(1);
    write_sample_log(&fixture, 1);
    let data = fixture.data_dir(1);
    let lines = dump_json(&data, &[], 0);
    let blocks = lines_of_type(&lines, "block");
    let proven = &blocks[..blocks.len() - 1];
    assert!(
        proven.len() > 30 && blocks.last().unwrap()["entries"] == 0,
        "the sync marker proves all other blocks"
    );
    let seed = RandomState::new().hash_one(0);
    let mut random = seed;
    let mut below = |bound: u64| {
        random = random.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % bound
    };
    for _ in 0..20 {
        let block = proven[below(proven.len() as u64) as usize];
        let number = |field: &str| block[field].as_u64().unwrap();
        let file = block["file"].as_str().unwrap();
        let byte = number("offset") + below(number("bytes"));
        let bit = below(8) as u8;
        flip_bit(&data.join(file), byte, bit);
        let what = format!("bit {bit} of byte {byte} of {file}, seed {seed}");
        let printed = verify(&[&data], 1);
        assert_eq!(finding_locations(&printed), [(file.to_owned(), number("offset"))], "{what}");

        let good = dump_json(&data, &[], 1);
        assert_eq!(lines_of_type(&good, "fault").len(), 1, "{what}");
        assert_eq!(lines_of_type(&good, "block").len(), blocks.len() - 1, "{what}: all others are shown");
        flip_bit(&data.join(file), byte, bit);
    }
    verify(&[&data], 0);

    let block = proven[below(proven.len() as u64) as usize];
    let file = block["file"].as_str().unwrap();
    let offset = block["offset"].as_u64().unwrap();
    flip_bit(&data.join(file), offset + 70, 3);
    let config = fixture.path("made/broker-1.toml");
    let served =
        sequor().args(["serve", "--set", "listen=127.0.0.1:0", "--config"]).arg(config).output().unwrap();
    assert_eq!(served.status.code(), Some(1), "{}", stderr_of(&served));
    let words = format!("{file} is corrupt at byte {offset}");
    assert!(stderr_of(&served).contains(&words), "{words} is not in {}", stderr_of(&served));
    let table = run_wal(&["verify"], &[&data]);
    assert!(
        stdout_of(&table).contains(&format!("{file} at byte {offset}\n  expected ")),
        "{}",
        stdout_of(&table)
    );
    assert!(stderr_of(&table).contains("1 finding in"), "{}", stderr_of(&table));
}

#[test]
fn findings_are_listed_up_to_the_limit_and_the_rest_are_counted() {
    let fixture = ClusterFixture::new(1);
    let mut builder = fixture.log_builder(1);
    for _ in 0..500 {
        builder.write_entry(EntryKind::Normal, "");
    }
    builder.write_sync_marker();
    builder.save();
    let data = fixture.data_dir(1);
    let lines = dump_json(&data, &[], 0);

    // Pick every second block, so that no two are adjacent.
    let chosen: Vec<_> = lines_of_type(&lines, "block")
        .into_iter()
        .filter(|b| b["offset"].as_u64().unwrap() % 1024 == 0)
        .collect();
    assert!(chosen.len() > 150);

    for block in &chosen[..150] {
        flip_bit(&data.join(block["file"].as_str().unwrap()), block["offset"].as_u64().unwrap() + 20, 1);
    }
    flip_bit(&data.join("identity"), 20, 0);
    flip_bit(&data.join("vote"), 20, 0);

    let printed = verify(&[&data], 1);
    let listed = finding_locations(&printed);
    assert_eq!((listed.len(), &printed["directories"][0]["corruption_count"]), (100, &152.into()));
    let files: Vec<_> = listed.iter().map(|(file, _)| file.as_str()).take(3).collect();
    assert_eq!(files, ["identity", "vote", "segment-00000000000000000001"]);
    assert!(stdout_of(&run_wal(&["verify"], &[&data])).contains("and 52 more"));
}

#[test]
fn torn_write_is_reported_but_is_not_corruption() {
    let fixture = ClusterFixture::new(1);
    let mut builder = fixture.log_builder(1);
    builder.write_entry(EntryKind::Normal, "");
    builder.open_producer();
    builder.append(&["a", "b"]);
    builder.save();
    let data = fixture.data_dir(1);
    let printed = &verify(&[&data], 0)["directories"][0];
    assert_eq!((&printed["unproven"]["first_index"], &printed["torn"]), (&3.into(), &Value::Null));

    // Write only the start of a block, as if the power had failed in the middle of the write.
    let lines = dump_json(&data, &[], 0);
    let end = lines_of_type(&lines, "block").last().unwrap()["offset"].as_u64().unwrap() + 512;
    let file = OpenOptions::new().read(true).write(true).open(segment_path(&data, 1)).unwrap();
    let mut block = [0; 512];
    file.read_exact_at(&mut block, 512).unwrap();
    file.write_all_at(&block, end).unwrap();
    drop(file);
    let printed = &verify(&[&data], 0)["directories"][0];
    assert_eq!(printed["torn"]["offset"], end, "{printed}");
    assert_eq!((&printed["entries"], &printed["records"]), (&3.into(), &2.into()));
    assert!(stdout_of(&run_wal(&["verify"], &[&data])).contains("entry 3, a torn write"));
    let faults = dump_json(&data, &[], 0);
    assert_eq!(lines_of_type(&faults, "fault")[0]["offset"], end);

    let mut builder = fixture.log_builder(1);
    builder.term = 2;
    builder.write_entry(EntryKind::Normal, "");
    builder.save();
    let printed = &verify(&[&data], 0)["directories"][0];
    assert_eq!(
        (&printed["torn"], &printed["segments"]),
        (&Value::Null, &2.into()),
        "the next segment hides it"
    );
    let lines = dump_json(&data, &[], 0);
    assert_eq!(lines_of_type(&lines, "fault")[0]["hidden"], true);
    assert_eq!(lines_of_type(&lines, "block").last().unwrap()["reason"], "cut");
}

/// Returns an entry with valid checksums and a valid chain, but an invalid batch.
fn entry_with_invalid_batch(builder: &mut LogBuilder, corrupt_batch: impl Fn(&mut BytesMut)) -> Bytes {
    let mut written = builder.append_effect(&["a", "b"]);
    let mut batch = BytesMut::from(&written.op.batch.bytes()[..]);
    corrupt_batch(&mut batch);
    written.op.batch = Batch::parse_trusted(batch.freeze()).unwrap();
    builder.encode_entry(&[EntryEffect::Append(written)])
}

#[test]
fn entry_that_a_broker_cannot_apply_is_found() {
    let offset_of_batch = 512 + 64 + 28 + 24 + 8 + 16;
    type Make = fn(&mut LogBuilder) -> Bytes;

    let cases: [(&str, u64, &str, Make); 7] = [
        ("a flipped checksum", 24, "with checksum 0x", |w| {
            entry_with_invalid_batch(w, |batch| batch[4] ^= 1)
        }),
        ("a value that is another one", 24, "with checksum 0x", |w| {
            entry_with_invalid_batch(w, |batch| *batch.last_mut().unwrap() ^= 1)
        }),
        ("no effects", 0, "effects that this version supports", |_| "nonsense".into()),
        ("an effect that is not known", 24, "effects that this version supports", |w| {
            let mut data = BytesMut::from(&entry_with_invalid_batch(w, |_| ())[..]);
            data[24..26].copy_from_slice(&999_u16.to_le_bytes());
            data.freeze()
        }),
        ("a log time that falls", 0, "log time of at least 2 ms", |w| {
            let written = w.append_effect(&["a"]);
            let envelope =
                sequor_state::entry_effects::EntryDataHeader { feature_level: 1, log_time_ms: 1, wall_ms: 0 };
            sequor_state::entry_effects::encode_entry_data(envelope, &[EntryEffect::Append(written)])
        }),
        ("an offset that leaves a gap", 24, "a batch at offset 1", |w| {
            let written = w.append_effect(&["a"]);
            w.encode_entry(&[EntryEffect::Append(LoggedOp {
                leader_assignment: Offset(7).into(),
                ..written
            })])
        }),
        ("a digest of other records", 24, "records with digest", |w| {
            entry_with_invalid_batch(w, |batch| {
                batch[50] ^= 1;
                let mut crc = crc32(&batch[..4], &batch[8..]);
                batch[4..8].copy_from_slice(crc.as_mut());
            })
        }),
    ];

    for (what, at, expected, make) in cases {
        let fixture = ClusterFixture::new(1);
        let mut builder = fixture.log_builder(1);
        builder.open_producer();
        builder.append(&["before"]);
        let data = make(&mut builder);
        builder.write_entry(EntryKind::Normal, data);
        builder.write_sync_marker();
        builder.save();

        let printed = verify(&[&fixture.data_dir(1)], 1);
        let offset = offset_of_batch - 24 - 24 + 1024 + at;
        assert_eq!(
            finding_locations(&printed),
            [(format!("segment-{:020}", 1), offset)],
            "{what}: {printed}"
        );

        let found = printed["directories"][0]["corruptions"][0]["expected"].as_str().unwrap();
        assert!(found.contains(expected), "{what}: {found}");
        let lines = dump_json(&fixture.data_dir(1), &[], 0);
        assert_eq!(
            lines_of_type(&lines, "entry").len(),
            3,
            "{what}: the log itself is valid, and is dumped completely"
        );
    }
}

/// Computes the CRC32 (IEEE) of two concatenated slices, bit by bit.
fn crc32(a: &[u8], b: &[u8]) -> [u8; 4] {
    let step = |crc: u32, byte: &u8| {
        (0..8).fold(crc ^ u32::from(*byte), |crc, _| (crc >> 1) ^ (0xEDB8_8320 & (crc & 1).wrapping_neg()))
    };
    (!a.iter().chain(b).fold(!0, step)).to_le_bytes()
}

#[test]
fn first_index_at_which_logs_differ_is_reported() {
    let fixture = ClusterFixture::new(3);
    for broker in 1..=3 {
        let mut builder = fixture.log_builder(broker);
        builder.write_entry(EntryKind::Normal, "");
        builder.open_producer();
        builder.append(&["same", "same"]);
        builder.append(&[if broker == 2 { "other" } else { "right" }]);
        builder.append(&["same"]);
        builder.write_sync_marker();
        builder.save();
    }
    let data: Vec<_> = (1..=3).map(|broker| fixture.data_dir(broker)).collect();
    let directories: Vec<_> = data.iter().map(PathBuf::as_path).collect();
    let printed = verify(&directories, 1);
    assert_eq!(printed["comparison"]["first_difference"], 4, "{printed}");
    let chains: Vec<_> = (0..3).map(|at| &printed["comparison"]["entries"][at]["chain"]).collect();
    assert!(chains[0] == chains[2] && chains[0] != chains[1], "{printed}");
    let table = run_wal(&["verify"], &directories);
    assert!(stderr_of(&table).contains("the logs differ at index 4"), "{}", stderr_of(&table));
    assert_eq!(stdout_of(&table).matches("bytes of data").count(), 3, "{}", stdout_of(&table));
    assert_eq!(verify(&[&data[0], &data[2]], 0)["comparison"]["committed_in_two"], 5);

    let others = ClusterFixture::new(1);
    write_sample_log(&others, 1);
    let foreign = verify(&[&data[0], &others.data_dir(1)], 1);
    assert_eq!(foreign["comparison"]["differs_in"], "cluster");
}

#[test]
fn uncommitted_entries_may_differ() {
    let fixture = ClusterFixture::new(3);
    for broker in 1..=3 {
        let mut builder = fixture.log_builder(broker);
        builder.open_producer();
        builder.append(&["same"]);
        builder.write_sync_marker();
        // Broker 3 has an entry from a leader that was deposed before it could commit the entry.
        builder.append(&[if broker == 3 { "deposed" } else { "committed" }]);
        if broker != 3 {
            builder.append(&["more"]);
        }
        builder.save();
    }

    let data: Vec<_> = (1..=3).map(|broker| fixture.data_dir(broker)).collect();
    let directories: Vec<_> = data.iter().map(PathBuf::as_path).collect();
    let common = &verify(&directories, 0)["comparison"];
    assert_eq!(
        (&common["committed_in_all"], &common["committed_in_two"]),
        (&2.into(), &3.into()),
        "{common}"
    );
}

#[test]
fn dump_prints_effects_and_omits_payloads_unless_requested() {
    let fixture = ClusterFixture::new(1);
    let mut builder = fixture.log_builder(1);
    builder.write_entry(EntryKind::Normal, "");
    builder.open_producer();
    builder.append(&["first value", "second value"]);
    let op = ChangeMember { member: BrokerId(1), change: MemberChange::Promote };
    let promoted = builder.encode_entry(&[EntryEffect::ChangeMember(LoggedOp { op, leader_assignment: () })]);
    builder.write_entry(EntryKind::ConfChange, promoted);
    builder.save();

    let data = fixture.data_dir(1);
    let text = stdout_of(&run_wal(&["dump"], &[&data]));
    for part in [
        "block segment-00000000000000000001 offset=512 ",
        "reason=first entries=1 first_index=1 durable=0 commit=0 crc=0x",
        "  entry index=1 term=1 kind=no-op ",
        "    open_producer epoch=1 expected_epoch=0 id=1 instance=\"05050505",
        " epoch=1 first_sequence=0 first_unacked=0 last_sequence=1 offset=0 producer=1 records=2\n",
        "log_time_ms=2 ",
        "  entry index=4 term=1 kind=conf-change ",
        "    change_member change=",
    ] {
        assert!(text.contains(part), "{part} is not in {text}");
    }

    for args in [&["dump"][..], &["dump", "-o", "json"]] {
        let without = stdout_of(&run_wal(args, &[&data]));
        assert!(!without.contains("value") && !without.contains("key"), "{without}");
        let with = stdout_of(&run_wal(&[args, &["--values"]].concat(), &[&data]));
        assert!(with.contains("second value") && with.contains("key of first value"), "{with}");
    }

    let record = &dump_json(&data, &["--values"], 0)[5]["effects"][0]["content"][1];
    assert_eq!(record["offset"], 1);
    assert_eq!((&record["key"], &record["value"]), (&"key of second value".into(), &"second value".into()));
}

#[test]
fn dump_starts_and_ends_at_the_requested_indexes() {
    let fixture = ClusterFixture::new(1);
    write_sample_log(&fixture, 1);
    let data = fixture.data_dir(1);
    let indexes = |args: &[&str]| -> Vec<u64> {
        let lines = dump_json(&data, args, 0);
        lines_of_type(&lines, "entry").iter().map(|entry| entry["index"].as_u64().unwrap()).collect()
    };
    assert_eq!(indexes(&[]), (1..=32).collect::<Vec<_>>());
    assert_eq!(indexes(&["--from", "30"]), [30, 31, 32]);
    assert_eq!(indexes(&["--from", "7", "-n", "2"]), [7, 8]);
    assert_eq!(indexes(&["--from", "33"]), [0; 0]);
    assert_eq!(indexes(&["-n", "0"]), [0; 0]);
    let first = &dump_json(&data, &["--from", "7"], 0)[0];
    assert_eq!((&first["type"], &first["first_index"]), (&"block".into(), &7.into()));
}

#[test]
fn compressed_batches_are_decompressed_and_verified() {
    let fixture = ClusterFixture::new(1);
    let mut builder = fixture.log_builder(1);
    builder.open_producer();
    let valid = builder.compressed_append(&["a".repeat(500), "b".repeat(500)]);
    let data = builder.encode_entry(&[EntryEffect::Append(valid.clone())]);
    builder.write_entry(EntryKind::Normal, data);
    // A batch whose compressed bytes are garbage, but whose checksum is valid.
    let mut bytes = valid.op.batch.bytes().to_vec();
    let end = bytes.len();
    bytes[68..end].fill(0xff);
    let garbage = Batch::parse_trusted(bytes.into()).unwrap().with_epoch(Epoch(1));
    builder.write_sync_marker();
    builder.save();
    let printed = verify(&[&fixture.data_dir(1)], 0);
    let totals = &printed["directories"][0];
    assert_eq!((&totals["batches"], &totals["records"]), (&1.into(), &2.into()));

    let fixture = ClusterFixture::new(1);
    let mut builder = fixture.log_builder(1);
    builder.open_producer();
    let data = builder.encode_entry(&[EntryEffect::Append(valid.clone())]);
    builder.write_entry(EntryKind::Normal, data);
    let op = AppendOp { batch: garbage, ..valid.op };
    let bad = LoggedOp { op, leader_assignment: Offset(2).into() };
    let data = builder.encode_entry(&[EntryEffect::Append(bad)]);
    builder.write_entry(EntryKind::Normal, data);
    builder.write_sync_marker();
    builder.save();
    let printed = verify(&[&fixture.data_dir(1)], 1);
    assert_eq!(finding_locations(&printed).len(), 1, "{printed}");
    let finding = &printed["directories"][0]["corruptions"][0];
    let expected = finding["expected"].as_str().unwrap();
    assert!(
        expected.starts_with("records that can be decompressed in the batch of sequences 0 to 1"),
        "{finding}"
    );
}

#[test]
fn tail_stops_at_a_batch_with_a_wrong_checksum() {
    let fixture = ClusterFixture::single_broker();
    let mut builder = fixture.log_builder(1);
    builder.open_producer();
    builder.append(&["one", "two"]);
    let mut corrupt = builder.append_effect(&["three"]);
    let mut bytes = corrupt.op.batch.bytes().to_vec();
    *bytes.last_mut().unwrap() ^= 1;
    corrupt.op.batch = Batch::parse_trusted(bytes.into()).unwrap();
    let data = builder.encode_entry(&[EntryEffect::Append(corrupt)]);
    builder.write_entry(EntryKind::Normal, data);
    builder.append(&["four"]);
    builder.write_sync_marker();
    builder.save();

    let log = fs::File::create(fixture.path("log")).unwrap();
    let mut serve = sequor();
    serve.args(["serve", "--die-with-stdin", "--config"]).arg(fixture.path("made/broker-1.toml"));
    let mut broker = serve.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).spawn().unwrap();
    let mut tail = sequor();
    let output = tail.arg("--context").arg(fixture.path("made/context.toml")).arg("tail").output().unwrap();
    broker.kill().unwrap();
    broker.wait().unwrap();
    let log = fs::read_to_string(fixture.path("log")).unwrap();
    assert_eq!(output.status.code(), Some(1), "{}{log}", stderr_of(&output));
    assert_eq!(stdout_of(&output), "one\ntwo\n", "what comes before it is printed");
    for word in ["the batch at offset 2 cannot be decoded", "`sequor wal verify`", "checksum mismatch"] {
        assert!(stderr_of(&output).contains(word), "{word} is not in {}", stderr_of(&output));
    }
}

#[test]
fn dump_exits_quietly_when_its_stdout_is_closed() {
    let fixture = ClusterFixture::new(1);
    let mut builder = fixture.log_builder(1);
    for _ in 0..8000 {
        let index = builder.log.last_index() + 1;
        let term = 1;
        let kind = EntryKind::Normal;
        let data = Bytes::new();
        builder.log.append(vec![sequor_wal::Entry { index, term, kind, data }]).unwrap();
    }

    builder.sync_all();
    builder.save();
    let mut dump = sequor()
        .args(["wal", "dump"])
        .arg(fixture.data_dir(1))
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();

    let mut first = String::new();
    BufReader::new(dump.stdout.take().unwrap()).read_line(&mut first).unwrap();
    assert!(first.starts_with("block "), "{first}");
    let output = dump.wait_with_output().unwrap();
    assert_eq!((output.status.code(), output.stderr), (Some(0), vec![]));
}

#[test]
fn path_that_is_not_a_data_directory_is_rejected() {
    let dir = tempfile::tempdir().unwrap();
    for command in ["verify", "dump"] {
        let output = run_wal(&[command], &[dir.path()]);
        assert_eq!(output.status.code(), Some(1));
        assert!(stderr_of(&output).contains("this is not a data directory"), "{}", stderr_of(&output));
        let output = run_wal(&[command], &[&dir.path().join("nothing")]);
        assert_eq!(output.status.code(), Some(1));
        assert!(stderr_of(&output).contains("there is no data directory at"), "{}", stderr_of(&output));
        assert_eq!(run_wal(&[command], &[]).status.code(), Some(2));
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn metadata_files_of_a_broker_are_verified() {
    let fixture = ClusterFixture::new(1);
    write_sample_log(&fixture, 1);
    let data = fixture.data_dir(1);
    let genesis = format!("checkpoint-{:020}", 0);
    for (file, byte) in [("identity", 20), (genesis.as_str(), 40), ("vote", 4096 + 18)] {
        flip_bit(&data.join(file), byte, 2);
        let printed = verify(&[&data], 1);
        assert_eq!(finding_locations(&printed).len(), 1, "{printed}");
        assert_eq!(finding_locations(&printed)[0].0, file);
        flip_bit(&data.join(file), byte, 2);
    }
    fs::File::create(data.join("pins")).unwrap().write_all(b"no pins").unwrap();
    assert_eq!(finding_locations(&verify(&[&data], 1)), [("pins".to_owned(), 0)]);
    fs::remove_file(data.join("pins")).unwrap();

    // A copy without a lock file can be verified, and no lock file is created.
    fs::remove_file(data.join("LOCK")).unwrap();
    verify(&[&data], 0);
}

#[test]
fn intact_checkpoint_whose_state_does_not_load_is_a_finding() {
    let fixture = ClusterFixture::new(1);
    let builder = fixture.log_builder(1);
    let genesis =
        CoreStartupState::from_checkpoint(&Checkpoint::load(&builder.disk, 0).unwrap().unwrap()).unwrap();
    let mut checkpoint = Checkpoint { index: 1, ..genesis.to_checkpoint() };
    checkpoint.sections.retain(|section| section.id != 7);
    checkpoint.save(&builder.disk, &IoPriority::high()).unwrap();
    builder.save();
    let printed = verify(&[&fixture.data_dir(1)], 1);
    let damage = printed["directories"][0]["corruptions"].as_array().unwrap();
    assert!(damage.iter().any(|finding| finding["expected"] == "a state that loads"), "{printed}");
}

#[test]
fn entry_that_is_inconsistent_with_the_state_is_a_finding() {
    let fixture = ClusterFixture::new(1);
    let mut builder = fixture.log_builder(1);
    builder.append(&["of a producer that was never opened"]);
    builder.write_sync_marker();
    builder.save();
    let printed = verify(&[&fixture.data_dir(1)], 1);
    assert!(
        printed["directories"][0]["corruptions"][0]["found"].as_str().unwrap().contains("Append"),
        "{printed}"
    );
}

#[test]
fn corrupt_log_is_repaired_from_an_old_copy() {
    let fixture = ClusterFixture::new(1);
    write_sample_log(&fixture, 1);
    let data = fixture.data_dir(1);
    let copy = fixture.data_dir(1).with_file_name("copy");
    fs::create_dir(&copy).unwrap();
    for file in fs::read_dir(&data).unwrap().map(|file| file.unwrap()) {
        fs::copy(file.path(), copy.join(file.file_name())).unwrap();
    }
    let before = dump_json(&data, &[], 0);
    let block = lines_of_type(&before, "block")[0]["offset"].as_u64().unwrap();
    let repair = || {
        let command = ["repair".as_ref(), data.as_os_str(), "--from".as_ref(), copy.as_os_str()];
        sequor().arg("wal").args(command).output().unwrap()
    };
    assert_eq!(stdout_of(&repair()), "no segment of the log is corrupt\n");

    flip_bit(&segment_path(&data, 1), block + 20, 1);
    assert_ne!(finding_locations(&verify(&[&data], 1)), []);
    let repaired = repair();
    assert!(repaired.status.success(), "{}", stderr_of(&repaired));
    assert!(stdout_of(&repaired).contains("entries restored from a copy"), "{}", stdout_of(&repaired));
    verify(&[&data, &copy], 0);

    // Corrupt the same block in the copy too.
    flip_bit(&segment_path(&copy, 1), block + 80, 1);
    fs::copy(segment_path(&copy, 1), segment_path(&data, 1)).unwrap();
    let rejected = repair();
    assert_eq!(rejected.status.code(), Some(1));
    assert!(
        stderr_of(&rejected).contains("no copy has a valid version of the entry"),
        "{}",
        stderr_of(&rejected)
    );
}

#[test]
fn staged_batches_are_verified_and_dumped() {
    let mut cluster = Cluster::start();
    for (args, line) in
        [(&["append"][..], "before"), (&["append", "--atomic"], "inside"), (&["append"], "after")]
    {
        let (code, _, stderr) = cluster.run_with_input(args, line.as_bytes());
        assert_eq!(code, 0, "{stderr}");
    }
    cluster.wait_until_converged();
    cluster.kill_all();

    let directory = cluster.path("made/broker-1");
    assert_eq!(verify(&[&directory], 0)["directories"][0]["records"], 3);
    let dump = stdout_of(&run_wal(&["dump", "--values"], &[&directory]));
    assert!(dump.lines().any(|line| line.contains("offset=staged") && line.contains("inside")), "{dump}");
    assert!(dump.contains("change_staged Commit=1"), "{dump}");
}
