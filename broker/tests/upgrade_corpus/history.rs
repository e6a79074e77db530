//! A log with every operation, and with each variant of the enums in it.

use bytes::Bytes;
use sequor_client::{
    Record,
    protocol::{batch::BatchBuilder, limits::BULK_DELETION_KEYS, stored::StoredValue as _, *},
};
use sequor_state::{
    cluster::{
        authorization::Principal,
        initial_state::{ClusterWideSettings, InitialClusterConfig},
    },
    entry_effects::{ENTRY_DATA_HEADER_BYTES, EntryDataHeader, encode_entry_data},
    ops::{
        AdvanceWindow, ChangeStaged, EntryEffect, EvaluationResult, ExtendSessions, ExtentBatch, LeaveJoint,
        Operation, RelocateChanges, RelocateRecords, RelocateStaged, RelocateValues, RelocatedKey,
        ResolveRetention, SplitExtent, TrimTopic, WindowStart, WriteOp as _,
    },
    staging::table::RunId,
    state_machine::StateMachine,
};
use sequor_wal::{Entry, EntryKind};

use super::{SAMPLE, golden_samples};
use sequor_client::protocol::{ReleaseCursor, ReleaseRequest};

use crate::{
    manual_cluster::{append_request, batch, genesis, open_request},
    staged_storage::stage_request,
};

/// 2026-12-01, in milliseconds since the Unix epoch.
const START_MS: u64 = 1_796_083_200_000;
const WRITER: ProducerId = ProducerId(1);
const LONG_VALUE: &str = "a value that is too long to stay in memory";

/// The entries that a leader would write, with one request each.
pub(super) struct History {
    pub(super) state: StateMachine,
    pub(super) entries: Vec<Entry>,
    /// One line for each entry, with its state hash and its first operation.
    pub(super) hashes: String,
    /// The principal that sends the next requests.
    principal: Principal,
}

impl History {
    pub(super) fn with_every_operation() -> Self {
        let settings = ClusterWideSettings::default();
        let state =
            StateMachine::new(&InitialClusterConfig::new(genesis().members().to_vec(), settings).unwrap());
        let first = Entry { index: 1, term: 1, kind: EntryKind::Normal, data: Bytes::new() };
        let mut history = Self {
            hashes: format!("{:016x}\n", state.hash()),
            state,
            entries: vec![first],
            principal: Principal::administrator(),
        };

        history.add_producers();
        history.add_sessions();
        history.add_topics();
        history.add_staged_transactions();
        history.add_release();
        history.add_members();
        history.add_keys();
        history
    }

    /// Admits an operation as the next entry, with its audit record. Returns its first effect.
    fn admit(&mut self, operation: &Operation) -> EntryEffect {
        let state = &mut self.state;
        let index = self.entries.len() as u64 + 1;
        let log_time_ms = 100 * index;
        let wall_ms = START_MS + log_time_ms;
        assert!(state.begin_entry(index, log_time_ms, wall_ms));
        let mut effects = match state.evaluate(operation) {
            EvaluationResult::Write(effect) => vec![effect],
            EvaluationResult::Commit(effects, _) => effects,
            other => panic!("{operation:?} writes nothing: {other:?}"),
        };

        let mut bytes = ENTRY_DATA_HEADER_BYTES;
        let mut apply = |state: &mut StateMachine, effect: &mut EntryEffect| {
            state.assign_batch_position(effect);
            bytes += effect.encoded_bytes();
            effect.set_end_byte_offset(bytes);
            state.apply(effect).unwrap();
        };
        let changes = state.auditable_changes(&Principal::administrator(), &effects);
        effects.splice(..0, state.build_set_principal_effect(&self.principal));
        effects.iter_mut().for_each(|effect| apply(state, effect));
        if let Some(mut audit) =
            state.build_audit_effect(&Principal::administrator(), wall_ms.cast_signed(), changes)
        {
            apply(state, &mut audit);
            effects.push(audit);
        }

        let header = EntryDataHeader { feature_level: state.feature_level(), log_time_ms, wall_ms };
        self.entries.push(Entry {
            index,
            term: 1,
            kind: EntryKind::Normal,
            data: encode_entry_data(header, &effects),
        });
        self.hashes += &format!("{:016x} {}\n", state.hash(), effects[0].name());
        effects.swap_remove(0)
    }

    fn request(&mut self, request: impl Into<Request>) -> EntryEffect {
        self.admit(&Operation::from_request(request.into()).unwrap().unwrap())
    }

    fn txn_request(&self, ops: Vec<Op>) -> TxnRequest {
        let id = (self.entries.len() as u128).to_le_bytes();
        TxnRequest {
            producer: ProducerId(0),
            epoch: Epoch(0),
            first: Sequence(0),
            count: 1,
            first_unacked: Sequence(0),
            idempotency_key: Some(IdempotencyKey { id, until_ms: self.state.log_time_ms() + 1000 }),
            when: Vec::new(),
            then: TxnBranch { ops, batches: Vec::new() },
            otherwise: TxnBranch::default(),
        }
    }

    fn transact(&mut self, ops: impl IntoIterator<Item = Op>) -> EntryEffect {
        self.request(self.txn_request(ops.into_iter().collect()))
    }

    /// Creates items as two principals, and releases those of the first.
    fn add_release(&mut self) {
        for name in ["revoked", "shop"] {
            self.principal = Principal::new(name, None);
            self.request(open_request(name));
        }
        self.principal = Principal::administrator();
        let from = Some(ReleaseCursor::Producers(String::new()));
        self.request(ReleaseRequest { principal: "revoked".into(), deletes_producers: false, from });
    }

    fn add_producers(&mut self) {
        let epoch = Epoch(1);
        for name in ["writer", "retired", "deleted", "reopened"] {
            self.request(open_request(name));
        }
        self.request(OpenProducerRequest {
            name: "reopened".into(),
            instance: Instance([99; 16]),
            expected_epoch: epoch,
        });
        self.request(RetireRequest { producer: ProducerId(2), epoch, delete: false, if_next: None });
        self.request(RetireRequest { producer: ProducerId(3), epoch, delete: true, if_next: None });
        self.request(AnnotateRequest { producer: WRITER, note: "orders.csv".into() });
        self.request(append_request(WRITER, 0, "a record"));
        self.request(ResolveRequest { producer: WRITER, epoch, sequence: Sequence(2), abort: true });

        let mut txn = self.txn_request(vec![Op::add("counter", 7)]);
        txn.then.batches.push(batch(WRITER, 4, "in a transaction"));
        self.request(TxnRequest {
            producer: WRITER,
            epoch,
            first: Sequence(3),
            count: 2,
            idempotency_key: None,
            ..txn
        });
        self.request(TxnRequest { when: vec![Compare::absent("counter")], ..self.txn_request(Vec::new()) });
    }

    fn open_session(
        &mut self,
        purpose: SessionPurpose,
        ttl_ms: u64,
        requested_id: Option<ProducerId>,
    ) -> ProducerId {
        let instance = Instance((self.entries.len() as u128).to_le_bytes());
        let opened = self.request(OpenSessionRequest { instance, ttl_ms, purpose, requested_id });
        let EntryEffect::OpenSession(opened) = opened else { unreachable!() };
        opened.leader_assignment.id
    }

    fn add_sessions(&mut self) {
        let expiring = self.open_session(SessionPurpose::Lease, 500, None);
        let chosen = self.open_session(
            SessionPurpose::Lease,
            1 << 32,
            Some(OpenSessionRequest::CLIENT_CHOSEN_IDS.start),
        );
        let [writer, lock, lease] =
            SessionPurpose::ALL.map(|purpose| self.open_session(purpose, 60_000, None));
        self.transact([expiring, chosen, lease].map(|id| Op::put(format!("leased/{id}"), "").with_lease(id)));
        self.request(KeepAliveRequest { sessions: vec![writer, lock, chosen] });
        self.admit(&Operation::ExtendSessions(ExtendSessions { sessions: vec![writer] }));
        self.admit(&Operation::EndSession(self.state.build_end_session_op(expiring, false)));
        self.request(RevokeRequest { session: lease });

        let fence = |scope| Op::Fence { scope, lease: lock.into() };
        let scopes = [
            FenceScope::Prefix("f/".into()),
            FenceScope::Producer("f".into()),
            FenceScope::Topic("f".into()),
        ];
        for op in [fence(FenceScope::Log), Op::Unfence(FenceScope::Log)].into_iter().chain(scopes.map(fence))
        {
            self.transact([Op::put("fenced", ""), op]);
        }
    }

    fn change_topic(&mut self, name: &str, change: TopicChange) {
        self.request(ChangeTopicRequest { name: name.into(), change });
    }

    fn append_to_orders(&mut self, sequence: u64, codec: CompressionCodec) -> ExtentBatch {
        let mut builder = BatchBuilder::new().with_codec(codec).with_topic(Some("orders".into()));
        builder
            .push(
                &Record::new(LONG_VALUE.repeat(20))
                    .with_key("eu/7")
                    .with_header("a", "b")
                    .with_topic("orders"),
            )
            .unwrap();
        let batch = builder.seal(WRITER, Epoch(1), Sequence(sequence));
        let Request::Append(append) = append_request(WRITER, sequence, "") else { unreachable!() };
        let effect = self.request(AppendRequest { batch, ..append });

        let bytes = effect.encoded_bytes() as u32;
        let EntryEffect::Append(logged) = effect else { unreachable!() };
        ExtentBatch {
            topic_offset: logged.leader_assignment.topic_offset().unwrap(),
            log_offset: logged.leader_assignment.offset,
            record_count: 1,
            stored_bytes: bytes,
            written_at_ms: self.state.entry_wall_ms(),
            chain_end_location: BatchLocation {
                index: self.state.entry_index(),
                at: ENTRY_DATA_HEADER_BYTES as u32,
                bytes,
            },
            first_entry_index: self.state.entry_index(),
        }
    }

    fn add_topics(&mut self) {
        let name = || "orders".to_owned();
        self.change_topic("orders", TopicChange::Create(TopicRetention::FOREVER));
        self.change_topic(
            "deleted",
            TopicChange::CreateWithSubtopics(TopicRetention::Inherited, ["1".into()].into()),
        );
        self.change_topic("orders", TopicChange::AddSubtopics(TopicId(1), ["1".into()].into()));
        self.change_topic("deleted", TopicChange::Delete(TopicId(2)));
        let filter =
            RecordFilter { topic: Some(name()), keys: Some("eu/".into()), ..RecordFilter::default() };
        let group = ConsumerGroupState { name: "billing".into(), filter, ..ConsumerGroupState::default() };
        self.transact([Op::put(group.storage_key(), group.encode())]);

        let batches = [(5, CompressionCodec::None), (6, CompressionCodec::Zstd), (7, CompressionCodec::Lz4)]
            .map(|(sequence, codec)| self.append_to_orders(sequence, codec));
        let last_batch = self.entries.last().unwrap().data.slice(ENTRY_DATA_HEADER_BYTES..);
        let retention = TopicRetention::Own { age_ms: Some(1 << 40), bytes: Some(1 << 30) };
        self.change_topic("orders", TopicChange::SetRetention(TopicId(1), retention));
        let topic = self.state.topics().get("orders").unwrap();
        self.admit(&Operation::SplitExtent(SplitExtent::at_limit(
            name(),
            topic,
            &batches,
            self.state.log_time_ms(),
        )));
        self.change_topic("orders", TopicChange::Trim(TopicId(1), Offset(1)));

        let first_offset = Offset(2);
        self.admit(&Operation::TrimTopic(TrimTopic { name: name(), new_first_offset: first_offset }));
        let topic = self.state.topics().get("orders").unwrap();
        self.admit(&Operation::SplitExtent(SplitExtent::at_first_offset(name(), topic, &batches[1..])));
        let start = WindowStart { index: batches[0].first_entry_index, offset: batches[0].log_offset };
        self.admit(&Operation::AdvanceWindow(AdvanceWindow { start }));
        self.request(TrimRequest { before: self.state.end_offset(), reclaim_now: true });
        let copy = RelocateRecords {
            topic_name: name(),
            parts: Vec::new(),
            first_offset,
            batches: last_batch,
            batches_byte_offset: 0,
        };
        self.admit(&Operation::RelocateRecords(copy));
        self.append_to_orders(8, CompressionCodec::None);

        let suffixes = (1..1024).map(|number| number.to_string()).collect();
        self.change_topic("many", TopicChange::CreateWithSubtopics(TopicRetention::Inherited, suffixes));
        self.request(SetRetentionRuleRequest { prefix: "m".into(), retention, may_shorten: true });
        self.admit(&Operation::ResolveRetention(ResolveRetention));
        self.change_topic("many", TopicChange::Delete(self.state.topics().get("many").unwrap().id()));
    }

    /// Leaves one open and one failed transaction in the state.
    fn add_staged_transactions(&mut self) {
        let timeout_ms = 3_600_000;
        let order = [Record::new(LONG_VALUE).with_key("eu/8").with_topic("orders")];
        let writer = || TransactionOwner::Producer(WRITER);
        let staged = self.request(stage_request(StageTarget::Begin { timeout_ms }, WRITER, 9, &order));
        let EntryEffect::StageBatch(staged) = staged else { unreachable!() };
        let (run_id, _) = self.state.staging().runs_from(RunId::default()).next().unwrap();
        let batches = Bytes::copy_from_slice(staged.op.payload());
        self.admit(&Operation::RelocateStaged(RelocateStaged { run_id, batches, batches_byte_offset: 0 }));
        self.request(stage_request(StageTarget::Continue, WRITER, 10, &order));
        self.request(stage_request(StageTarget::Continue, WRITER, 11, &[Record::new("without a topic")]));
        self.transact([Op::Staged(writer(), StagedAction::Commit), Op::put("owner", "")]);

        for action in [StagedAction::Open { timeout_ms }, StagedAction::Fail, StagedAction::Abort] {
            self.transact([Op::Staged(writer(), action)]);
        }
        self.transact([Op::Staged(writer(), StagedAction::Open { timeout_ms: 1 })]);
        let expired = self.state.staging().get_by_owner(&writer()).unwrap().id;
        let reason = TransactionError::Expired { timeout_ms: 1 };
        self.admit(&Operation::ChangeStaged(ChangeStaged::Fail(expired, reason)));

        let modified = self.state.kv().mod_revision(b"owner").unwrap();
        let target = StageTarget::Key { key: "owner".into(), modified, timeout_ms };
        self.request(stage_request(target, WRITER, 12, &order));
    }

    fn add_members(&mut self) {
        let add = |id, replaces| MemberChange::Add {
            address: format!("new-{id}:7400"),
            certificate: [id; 32],
            replaces,
        };
        for (id, change) in [
            (4, add(4, Some(BrokerId(3)))),
            (5, add(5, None)),
            (6, add(6, None)),
            (5, MemberChange::Remove),
            (2, MemberChange::SetAddress { address: "moved:7400".into() }),
            (4, MemberChange::Promote),
        ] {
            self.request(ChangeMemberRequest { member: BrokerId(id), change });
        }
        while self.state.members().is_change_in_progress() {
            self.admit(&Operation::LeaveJoint(LeaveJoint));
        }
    }

    fn add_keys(&mut self) {
        for (number, (file, value)) in golden_samples().into_iter().enumerate() {
            self.transact([Op::put(SAMPLE.key_with_suffix(&file, number.to_string()), value)]);
        }
        self.transact([Op::put(AclRule::Backup.storage_key("nightly"), ""), Op::put("old", LONG_VALUE)]);
        let mod_revision = self.state.kv().mod_revision(b"old").unwrap();
        self.request(RetainRequest {
            oldest: Some(self.state.kv().revision()),
            history_ms: Some(7_200_000),
            history_bytes: Some(1 << 20),
        });
        let keys =
            vec![RelocatedKey { key: "old".into(), mod_revision, value_bytes: LONG_VALUE.len() as u32 }];
        let values =
            RelocateValues { keys, concatenated_values: LONG_VALUE.into(), ..RelocateValues::empty(true) };
        self.admit(&Operation::RelocateValues(values));

        let effect = self.transact([Op::put("old", LONG_VALUE), Op::delete(KeyRange::one("counter"))]);
        let change = effect.key_changes().unwrap();
        self.admit(&Operation::RelocateChanges(RelocateChanges {
            prev_revision: change.prev_revision,
            revision_count: 1,
            writes_by_revision: vec![(0, change.key_writes.to_vec())],
            relocated_before_index: self.state.entry_index() + 1,
            concatenated_values: change.concatenated_values,
            values_byte_offset: 0,
        }));

        self.transact((0..=BULK_DELETION_KEYS).map(|number| Op::put(format!("b{number:x}"), "")));
        self.transact([Op::delete(KeyRange::prefix("b"))]);
        self.transact([Op::put("b1", "recreated")]);
        self.transact([Op::delete(KeyRange::starting_at("old"))]);
    }
}
