//! Seed inputs for the fuzz targets: the golden messages, real logs, and recorded traffic between brokers.

use std::{collections::BTreeMap, fs, path::Path};

use bytes::Bytes;
use sequor_broker::core::{PeerMessage, PeerStreamKind};
use sequor_client::protocol::{
    Epoch, Instance, OpenSessionRequest, Request, ResolveRequest, RetireRequest, Sequence, SessionPurpose,
};
use sequor_state::entry_effects::{EntryDataHeader, FEATURE_LEVEL, encode_entry_data};
use sequor_wal::{
    Checkpoint, Disk, FileSection, IoPriority, disk::memory::MemoryDisk, initial_chained_crc,
    sections_file::MultiSectionFile,
};

use crate::{
    manual_cluster::{CLUSTER, ManualCluster, append_request, genesis},
    upgrade_corpus::all_effects,
};

/// A seed input for fuzzing: the target, the input's name, and its bytes.
pub(crate) type Seed = (&'static str, String, Vec<u8>);

pub(crate) fn all_seeds() -> Vec<Seed> {
    let mut seeds: Vec<Seed> = sequor_wal::fuzz::seeds()
        .into_iter()
        .map(|(target, name, bytes)| (target, name.to_owned(), bytes))
        .collect();
    seeds.extend(wire_seeds());
    seeds.extend(peer_seeds());
    seeds.extend(effect_seeds());
    seeds.extend(file_seeds());

    // Any bytes are valid input for the request generator.
    seeds.push(("broker_limits", "counting".into(), (0..=u8::MAX).collect()));
    seeds
}

/// Returns the files in `client/tests/golden`, decoded, by name.
fn golden_files() -> BTreeMap<String, Vec<u8>> {
    let dir = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../client/tests/golden");
    let files = fs::read_dir(dir).unwrap().map(|file| file.unwrap().path());
    let bytes = |path: &Path| {
        let text = fs::read_to_string(path).unwrap();
        text.split_whitespace().map(|byte| u8::from_str_radix(byte, 16).unwrap()).collect()
    };
    files.map(|path| (path.file_stem().unwrap().to_string_lossy().into_owned(), bytes(&path))).collect()
}

/// Returns seeds for frames, batches, and responses to a client with writes in flight.
fn wire_seeds() -> Vec<Seed> {
    let golden = golden_files();
    let mut seeds = Vec::new();
    for (name, bytes) in &golden {
        let target = if name.starts_with("batch") { "client_batch" } else { "client_frames" };
        seeds.push((target, name.clone(), bytes.clone()));
        if name.starts_with("response-") {
            seeds.push(("client_session", name.clone(), client_script(&golden, bytes)));
        }
    }

    let stream: Vec<u8> = ["client-hello", "request-open", "request-append", "request-end"]
        .iter()
        .flat_map(|name| golden[*name].clone())
        .collect();
    seeds.push(("client_frames", "stream".into(), stream));
    seeds.push(("client_backup", "whole".into(), sequor_client::fuzz::backup_seed()));
    seeds
}

/// Returns a script in which a client connects, opens its producer and its session, tails the log, and twice appends
/// and receives `response`.
fn client_script(golden: &BTreeMap<String, Vec<u8>>, response: &[u8]) -> Vec<u8> {
    const CONNECT: u8 = 4;
    const TIME: u8 = 1 | 4 << 3;

    let response_op =
        |before: u8, frame: &[u8]| [&[before << 3][..], &(frame.len() as u16).to_le_bytes(), frame].concat();
    let mut script = vec![CONNECT | 3 << 3];
    script.extend(response_op(0, &golden["response-opened"]));
    script.extend(response_op(1, &golden["response-unknown-producer"]));
    script.extend(response_op(0, &golden["response-opened"]));

    for append in [2, 2 | 2 << 3] {
        script.extend([append, 7, TIME]);
        script.extend(response_op(0, response));
        script.extend(response_op(1, response));
        script.extend([3 | append, TIME]);
    }
    script
}

/// Returns seeds from the messages and the log of three brokers that elect a leader, and write and apply entries.
fn peer_seeds() -> Vec<Seed> {
    let mut cluster = ManualCluster::start();
    let mut recorded: Vec<(u64, PeerMessage)> = Vec::new();
    elect(&mut cluster, &mut recorded);
    let id = cluster.open_producer("name");
    let requests = [
        append_request(id, 0, "one"),
        append_request(id, 1, "two"),
        append_request(id, 1, "two"),
        Request::Resolve(ResolveRequest {
            producer: id,
            epoch: Epoch(1),
            sequence: Sequence(4),
            abort: true,
        }),
        Request::OpenSession(OpenSessionRequest {
            instance: Instance([3; 16]),
            ttl_ms: 1000,
            purpose: SessionPurpose::Writer,
            requested_id: None,
        }),
        Request::Retire(RetireRequest { producer: id, epoch: Epoch(1), delete: false, if_next: None }),
    ];
    for request in requests {
        cluster.send(request);
        record_until_idle(&mut cluster, &mut recorded);
    }
    let mut seeds = Vec::new();
    let mut kinds = BTreeMap::new();
    for (_, message) in &recorded {
        let name = format!("{:?}-{}", message.raft.get_msg_type(), message.raft.entries.len()).to_lowercase();
        kinds.entry(name).or_insert(message);
    }
    for (name, message) in kinds {
        seeds.push(("broker_peer_message", name, message.encode().concat()));
    }
    for (name, lane, byte) in [("urgent", PeerStreamKind::Urgent, 1), ("bulk", PeerStreamKind::Bulk, 2)] {
        let messages = recorded.iter().filter(|(_, message)| message.stream_kind() == lane).take(6);
        let stream = messages.flat_map(|(_, message)| with_length_prefix(&message.encode().concat()));
        seeds.push(("broker_peer_stream", name.into(), [6, byte].into_iter().chain(stream).collect()));
    }
    let hello = cluster.cores[0].peer_hello(7, None).encode();
    seeds.push(("broker_peer_stream", "hello".into(), [&[40, 1][..], &with_length_prefix(&hello)].concat()));

    let follower = recorded.iter().filter(|(to, _)| *to == 2);
    let follower = follower.flat_map(|(_, message)| encode_op(0, &message.encode().concat()));
    seeds.push(("broker_core", "follower".into(), follower.collect()));
    seeds.push(("broker_core", "leader".into(), leader_script()));
    let one = leader_script()
        .into_iter()
        .chain(recorded.iter().flat_map(|(_, message)| encode_op(1, &message.encode().concat())));
    seeds.push(("broker_core", "deposed".into(), one.take(4000).collect()));

    let log = cluster.cores[0].log();
    let entries = log.entries(1, log.last_index() + 1, u64::MAX).unwrap();
    let entries: Vec<u8> = entries.iter().flat_map(|entry| op_body(&entry.data)).collect();
    seeds.push(("broker_effects", "log".into(), entries));
    seeds
}

/// Returns an entry for each logged operation, with its shortest sample from the upgrade corpus.
fn effect_seeds() -> Vec<Seed> {
    let header = EntryDataHeader { feature_level: FEATURE_LEVEL, log_time_ms: 5000, wall_ms: 0 };
    let mut entries: Vec<_> =
        all_effects().map(|effect| (effect.name(), encode_entry_data(header, &[effect]))).collect();
    entries.sort_by_key(|(name, data)| (*name, data.len(), data.clone()));
    entries.dedup_by_key(|(name, _)| *name);
    entries.into_iter().map(|(name, data)| ("broker_effects", name.into(), op_body(&data))).collect()
}

fn elect(cluster: &mut ManualCluster, recorded: &mut Vec<(u64, PeerMessage)>) {
    while !cluster.cores[0].is_leader() {
        cluster.now = cluster.now + crate::manual_cluster::TICK_US;
        let now = cluster.now;
        cluster.cores[0].handle_tick(now);
        record_until_idle(cluster, recorded);
    }
}

/// Like [`ManualCluster::run_until_idle`], but records every delivered message.
fn record_until_idle(cluster: &mut ManualCluster, recorded: &mut Vec<(u64, PeerMessage)>) {
    (1..=3).for_each(|id| cluster.run_iteration(id));
    loop {
        let synced = (1..=3).filter(|id| cluster.run_write_task(*id)).count();
        if synced == 0 && cluster.messages.is_empty() {
            return;
        }
        for id in 1..=3 {
            let inbound = cluster.messages.iter().filter(|(_, to, _)| *to == id);
            recorded.extend(inbound.map(|(_, to, message)| (*to, message.clone())));
            cluster.deliver_to(id);
        }
    }
}

/// Returns a script in which broker 1 is elected, opens a producer, appends, and receives acknowledgements.
fn leader_script() -> Vec<u8> {
    const TICKS: u8 = 2 | 31 << 3;
    const VOTES: [u8; 2] = [6, 6 | 1 << 3];
    const ACKNOWLEDGED: u8 = 7;
    const OPEN: u8 = 4 | 3 << 3;
    const END: u8 = 4;
    const APPEND: u8 = 3;

    let mut script = vec![TICKS, VOTES[0], VOTES[1], ACKNOWLEDGED, OPEN, ACKNOWLEDGED, ACKNOWLEDGED];
    for _ in 0..3 {
        script.extend([APPEND, END, APPEND, ACKNOWLEDGED, ACKNOWLEDGED, 2]);
    }
    script
}

fn with_length_prefix(message: &[u8]) -> Vec<u8> {
    [&(message.len() as u32).to_le_bytes()[..], message].concat()
}

fn encode_op(op: u8, body: &[u8]) -> Vec<u8> {
    [&[op][..], &op_body(body)].concat()
}

fn op_body(body: &[u8]) -> Vec<u8> {
    [&(body.len() as u16).to_le_bytes()[..], body].concat()
}

/// Returns seeds for the files that a broker reads at its start, and for a client's context file.
fn file_seeds() -> Vec<Seed> {
    let disk = MemoryDisk::new();
    let sections: Vec<FileSection> =
        genesis().encode().into_iter().map(|(id, content)| FileSection::new(id, content)).collect();
    let members = sections[0].content().to_vec();
    let plain = MultiSectionFile { sections: sections.clone() };
    plain.save(&disk, "genesis", &IoPriority::high()).unwrap();
    Checkpoint { index: 0, term: 0, chained_crc: initial_chained_crc(&CLUSTER.0), sections }
        .save(&disk, &IoPriority::high())
        .unwrap();
    let pin = |peer: u64| Bytes::from([&peer.to_le_bytes()[..], &[peer as u8; 16]].concat());
    let pins = (2..=3_u8).map(|peer| FileSection::new(u32::from(peer) - 1, pin(peer.into())));
    MultiSectionFile { sections: pins.collect() }.save(&disk, "pins", &IoPriority::high()).unwrap();

    let image = |name: &str| disk.read(name).unwrap().unwrap().to_vec();
    vec![
        ("broker_sections", "genesis".into(), image("genesis")),
        ("broker_sections", "checkpoint".into(), image("checkpoint-00000000000000000000")),
        ("broker_sections", "pins".into(), image("pins")),
        ("broker_sections", "members".into(), members),
        ("broker_config", "all-keys".into(), BROKER.into()),
        ("broker_config", "least".into(), BROKER.replace("heartbeat_ms = 30\n", "").into()),
        ("client_context", "context".into(), CONTEXT.into()),
        ("cli_input_parser", "lines".into(), b"\x0ak:v\n:v\n\nk:v:w\r\nlast".to_vec()),
        ("cli_input_parser", "binary".into(), b"\x2b\0\0\0\x03k:v\0\0\0\0\0\0\0\x02\n\n".to_vec()),
        ("cli_input_parser", "cut-off".into(), b"\x31\0\0\0\x02ab\0\0\0\x05four".to_vec()),
    ]
}

const BROKER: &str = r#"data = "data"
listen = "127.0.0.1:7400"
tick_ms = 10
heartbeat_ms = 30
election_ms = 150
segment_bytes = 67108864
mtu = 1452
connections_max = 1000
[tls]
ca_peers = "ca-peers.pem"
ca_clients = "ca-clients.pem"
cert = "broker.pem"
key = "broker.key"
"#;

const CONTEXT: &str = r#"cluster = "000102030405060708090a0b0c0d0eff"
[[brokers]]
id = 1
address = "127.0.0.1:7400"
[[brokers]]
id = 2
address = "[::1]:7401"
[tls]
ca = "ca-peers.pem"
cert = "/elsewhere/client.pem"
key = "client.key"
"#;
