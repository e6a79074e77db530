//! Random trees of backups and restores, on real brokers. The oracle is what clients have observed.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::UdpSocket,
    path::Path,
    time::{Duration, UNIX_EPOCH},
};

use bytes::Bytes;
use rand_chacha::{
    ChaCha8Rng,
    rand_core::{Rng as _, SeedableRng as _},
};
use sequor_broker::{
    setup::{
        CertificateValidity, ClusterDir, RestoreError, RestoreFailure, RestoreInput, RestoreOptions,
        RestorePoint, bootstrap_data,
    },
    testing::Cluster,
};
use sequor_client::{
    Address, BrokerId, Client, IdSequenceError, KeyRange, KeyValue, Offset, RangeQuery, Record, Token,
    TopicRetention, UnprocessedPolicy, protocol::KeepAliveRequest,
};
use tempfile::TempDir;

use crate::manual_cluster::{ManualCluster, append_request};

const SEQUENCES: [&str; 3] = ["orders", "users", "invoices"];
const TOPIC: &str = "audit";

pub(crate) async fn take_backup(client: &Client) -> Vec<u8> {
    let mut backup = client.cluster().backup().await.unwrap();
    let mut bytes = Vec::new();
    while let Some(chunk) = backup.next().await.unwrap() {
        bytes.extend_from_slice(&chunk);
    }
    bytes
}

pub(crate) fn restore_options(until: Option<RestorePoint>) -> RestoreOptions {
    RestoreOptions {
        until,
        kept_namespaces: Vec::new(),
        now_ms: UNIX_EPOCH.elapsed().unwrap().as_millis() as u64,
    }
}

/// Restores one broker on a free port.
pub(crate) fn restore(
    input: RestoreInput<'_>,
    dir: &Path,
    options: &RestoreOptions,
) -> Result<(), RestoreError> {
    let free = UdpSocket::bind("127.0.0.1:0").unwrap();
    let address: Address = free.local_addr().unwrap().into();
    ClusterDir::restore(dir, &[address], CertificateValidity::default(), input, options).map(drop)
}

pub(crate) fn open_backup(backup: &[u8]) -> RestoreInput<'_> {
    RestoreInput::read_backup(backup, Path::new("backup")).unwrap()
}

/// All data that a client can read.
#[derive(Clone, Debug, PartialEq)]
struct Contents {
    keys: Vec<KeyValue>,
    log: Vec<(Offset, Option<Bytes>)>,
    topic: Vec<(Offset, Option<Bytes>)>,
}

impl Contents {
    async fn read(client: &Client) -> Self {
        let keys = client.kv().all(RangeQuery::new(KeyRange::all())).await.unwrap().page.items;
        let bounds = client.end().await.unwrap();
        let info = client.topics().get(TOPIC).await.unwrap().unwrap();
        let mut contents = Self { keys, log: Vec::new(), topic: Vec::new() };
        for (records, mut tail, count) in [
            (&mut contents.log, client.tail(bounds.first).await.unwrap(), bounds.end.0 - bounds.first.0),
            (&mut contents.topic, client.tail_topic(TOPIC, info.first).await.unwrap(), info.record_count()),
        ] {
            while (records.len() as u64) < count {
                records
                    .extend(tail.next_raw_batch().await.unwrap().records().map(|it| (it.offset, it.value)));
            }
        }
        contents
    }
}

/// A backup, with what clients saw before each of its points, and at its end (`None`).
struct Backup {
    bytes: Vec<u8>,
    points: Vec<(Option<RestorePoint>, Contents)>,
    /// The high-water marks of the sequences at its end.
    next_ids: BTreeMap<String, u64>,
}

/// Everything that any cluster of the tree has issued.
struct Tree {
    random: ChaCha8Rng,
    backups: Vec<Backup>,
    last_token: Token,
    ids: BTreeSet<(&'static str, u64)>,
}

async fn next_ids(client: &Client) -> BTreeMap<String, u64> {
    client.id_sequences("").await.unwrap().items.into_iter().map(|info| (info.name, info.next)).collect()
}

impl Tree {
    fn below(&mut self, end: usize) -> usize {
        self.random.next_u32() as usize % end
    }

    /// Makes one random change. Returns the points at which a restore stops just before it.
    async fn change(&mut self, cluster: &Cluster, client: &Client) -> Vec<RestorePoint> {
        let bounds = client.end().await.unwrap();
        let last_ms = client.time_ms().await.unwrap();
        while client.time_ms().await.unwrap() <= last_ms + 1 {}
        let time = RestorePoint::Time(last_ms.unsigned_abs() + 1);
        let revision = RestorePoint::Revision(bounds.revision.plus(1));

        let key = format!("key/{}", self.below(4));
        let value = format!("{:040}", self.random.next_u64());
        match self.below(10) {
            0 | 1 => {
                client.kv().put(key, value).await.unwrap();
                return vec![time, revision];
            }
            2 => {
                let ttl = Duration::from_secs([600, 86_400][self.below(2)]);
                client.kv().put_with_ttl(key, value, ttl).await.unwrap();
            }
            3 => _ = client.kv().delete(KeyRange::prefix("key/")).await.unwrap(),
            4..=6 => {
                let producer = client.producer("writer").open().await.unwrap();
                producer.append(Record::new(value).with_topic(TOPIC)).await.unwrap();
                return vec![time, RestorePoint::Offset(bounds.end)];
            }
            7 => _ = client.cluster().trim_log(bounds.end).await.unwrap(),
            8 => {
                let topic = client.topics().get(TOPIC).await.unwrap().unwrap();
                client.topics().trim(TOPIC, topic.end, UnprocessedPolicy::Delete).await.unwrap();
            }
            // A clean shutdown writes a checkpoint.
            _ => {
                cluster.terminate(BrokerId(1)).await.unwrap();
                cluster.restart(BrokerId(1)).await.unwrap();
            }
        }
        vec![time]
    }

    async fn issue_token_and_ids(&mut self, client: &Client) {
        let lock = client.lock("database").acquire().await.unwrap();
        assert!(lock.token() > self.last_token, "{} after {}", lock.token(), self.last_token);
        self.last_token = lock.token();
        lock.release().await.unwrap();

        let name = SEQUENCES[self.below(SEQUENCES.len())];
        let sequence = client.ids(name).start_at(if name == "users" { 5000 } else { 0 });
        let ids = match name {
            "invoices" => sequence.reserve(3, Duration::from_secs(3600)).await.unwrap().range,
            _ => sequence.take(3).await.unwrap(),
        };
        for id in ids {
            assert!(self.ids.insert((name, id)), "{name} has issued {id} twice");
        }
    }

    /// Uses a cluster, and backs it up on the way. It keeps running after its last backup.
    async fn use_cluster(&mut self, cluster: &Cluster, client: &Client) {
        let mut points = Vec::new();
        for step in 0..12 {
            let before = Contents::read(client).await;
            points.extend(
                self.change(cluster, client).await.into_iter().map(|point| (Some(point), before.clone())),
            );
            self.issue_token_and_ids(client).await;
            if step % 5 == 0 {
                let points = [points.clone(), vec![(None, Contents::read(client).await)]].concat();
                self.backups.push(Backup {
                    bytes: take_backup(client).await,
                    points,
                    next_ids: next_ids(client).await,
                });
            }
        }
    }

    /// Restores a random backup to a random point that it reaches, and resumes its ids as an operator would.
    async fn restore_any(&mut self, dir: &Path) -> (Cluster, Client) {
        let (backup, (point, expected)) = loop {
            let backup = self.below(self.backups.len());
            let point = self.below(self.backups[backup].points.len());
            let backup = &self.backups[backup];
            match restore(open_backup(&backup.bytes), dir, &restore_options(backup.points[point].0)) {
                Ok(()) => break (backup, &backup.points[point]),
                Err(RestoreError::Restore(RestoreFailure::TooEarly { .. })) => {}
                Err(error) => panic!("{error:?}"),
            }
        };
        let cluster = Cluster::builder().data_dir(dir).start().await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        assert_eq!(Contents::read(&client).await, *expected, "{point:?}");
        assert_eq!(next_ids(&client).await, backup.next_ids, "{point:?}");

        for name in SEQUENCES {
            let taken = client.ids(name).take(1).await.map(drop);
            let started = client.ids(name).start_at(1 << 50).take(1).await.map(drop);
            let reserved = client.ids(name).reserve(1, Duration::from_secs(60)).await.map(drop);
            for result in [taken, started, reserved] {
                assert!(matches!(result, Err(IdSequenceError::Paused { .. })), "{result:?}");
            }
        }

        // The smallest sufficient count.
        let known =
            |name: &str| backup.next_ids.get(name).copied().unwrap_or(if name == "users" { 5000 } else { 1 });
        let skip = self.ids.iter().map(|(name, id)| (id + 1).saturating_sub(known(name))).max().unwrap();
        client.recovery().resume_ids(skip).await.unwrap();
        (cluster, client)
    }
}

#[tokio::test]
async fn trees_of_restores_repeat_no_number_and_reach_the_exact_state() {
    let rounds = std::env::var("SEQUOR_TEST_ROUNDS").map_or(2, |rounds| rounds.parse().unwrap());
    for seed in 0..rounds {
        println!("seed {seed}");
        let random = ChaCha8Rng::seed_from_u64(seed);
        let mut tree = Tree { random, backups: Vec::new(), last_token: Token(0), ids: BTreeSet::new() };
        let cluster = Cluster::start(1).await.unwrap();
        let client = Client::connect(&cluster.client_config()).await.unwrap();
        client.topics().create(TOPIC, TopicRetention::FOREVER).await.unwrap();
        tree.use_cluster(&cluster, &client).await;
        cluster.stop().await.unwrap();

        for _ in 0..5 {
            let dir = TempDir::new().unwrap();
            let (cluster, client) = tree.restore_any(dir.path()).await;
            tree.use_cluster(&cluster, &client).await;
            cluster.stop().await.unwrap();
        }
    }
}

#[tokio::test]
async fn renewed_lease_keeps_its_keys_for_one_ttl_but_cannot_be_renewed() {
    let ttl = Duration::from_secs(600);
    let cluster = Cluster::start(1).await.unwrap();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    client.kv().put_with_ttl("key", "old", ttl).await.unwrap();
    let dir = TempDir::new().unwrap();
    restore(open_backup(&take_backup(&client).await), dir.path(), &restore_options(None)).unwrap();

    let cluster = Cluster::builder().data_dir(dir.path()).start().await.unwrap();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let renew = async || {
        let lease = client.kv().get("key").await.unwrap().unwrap().lease.unwrap();
        client.call(KeepAliveRequest { sessions: vec![lease.into()] }).await.unwrap().ttls_ms
    };
    assert_eq!(renew().await, [0]);
    client.kv().put_with_ttl("key", "new", ttl).await.unwrap();
    assert_eq!(renew().await, [600_000]);
}

#[tokio::test]
async fn restored_directory_bootstraps_only_one_volume() {
    let cluster = Cluster::start(1).await.unwrap();
    let client = Client::connect(&cluster.client_config()).await.unwrap();
    let dir = TempDir::new().unwrap();
    restore(open_backup(&take_backup(&client).await), dir.path(), &restore_options(None)).unwrap();
    let bootstrap = |volume| bootstrap_data(&dir.path().join("broker-1"), &dir.path().join(volume)).unwrap();
    assert_eq!(["first", "second"].map(bootstrap), [true, false]);
}

#[test]
fn point_in_time_restore_cuts_an_entry_between_requests() {
    let mut cluster = ManualCluster::with_leader();
    let producer = cluster.open_producer("name");
    // All three appends go into one entry.
    for number in 0..3 {
        cluster.send(append_request(producer, number, "record"));
    }
    cluster.run_until_idle();

    let log = cluster.cores[0].log();
    let entry = log.entry(log.last_index()).unwrap();
    let cuts = [0, 2, 3].map(|offset| RestorePoint::Offset(Offset(offset)).cut_entry(&entry).unwrap());
    let cuts = cuts.map(|cut| cut.map(|cut| (cut.kept_entry.is_some(), cut.later_effects.len())));
    assert_eq!(cuts, [Some((false, 3)), Some((true, 1)), None]);
}
