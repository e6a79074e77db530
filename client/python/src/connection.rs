//! A process's connection to a cluster: key-value operations, and the constructors of all long-lived handles.

use std::{
    os::fd::{IntoRawFd as _, RawFd},
    path::{self, PathBuf},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use pyo3::{exceptions::PyValueError, prelude::*};
use sequor_client::{
    CasBackoff, CasResult, Client, CompressionCodec, Config, ConsumerBuilder, KeyRange, RangeQuery,
    RemovalId, UnprocessedPolicy, WatchQuery,
    protocol::{FenceScope, Offset, RecordFilter, Revision},
};
use sequor_jobs::{JobsExt, TaskResolution, TaskUpdateError};
use tokio::time::{sleep, timeout};

use crate::{
    election::Term,
    error::{BindingError, ExceptionKind, is_fenced},
    group_member::{ConsumeOptions, GroupMember},
    key_transaction::{BranchArg, CompareArg, to_result_tuple, to_transaction},
    lock::Lock,
    log_forwarding::LogSink,
    once::{self, OnceOptions, to_task_tuple},
    pending_call::Call,
    producer::{Producer, SESSION_TTL},
    reader::Reader,
    record::{BytesArg, RecordArg, Seconds, to_item_tuple, to_record_tuple},
    runtime::{ProcessLocal, RuntimeThread},
    topic::{self, RetentionTuple, to_retention, to_topic_tuple},
    transaction::{Transaction, TransactionFields},
    watch_cache::Settings,
};

/// Returns the absolute path of the named context file, or of the one that the `sequor` command would use.
#[pyfunction]
pub(crate) fn locate(named: Option<PathBuf>) -> PyResult<PathBuf> {
    let found = Config::locate(named.as_deref())
        .map_err(|error| BindingError::from_error(ExceptionKind::ConnectError, &error))?;
    Ok(path::absolute(found)?)
}

/// A wait for a lock is logged once it has lasted this long.
const SLOW_WAIT: Duration = Duration::from_secs(1);

/// Waits for a lock, and logs if that takes long.
async fn log_if_slow<T>(what: String, acquire: impl Future<Output = T>) -> T {
    let mut acquire = pin!(acquire);
    if let Ok(acquired) = timeout(SLOW_WAIT, &mut acquire).await {
        return acquired;
    }
    tracing::info!(target: "sequor", "waiting for {what}");
    acquire.await
}

/// The producer name, the key prefix and the topic that select a group's records.
type ReadFilter = (Option<String>, Option<BytesArg>, Option<String>);

fn group_builder(
    client: &Client,
    name: &str,
    filter: ReadFilter,
    skip_trimmed: bool,
    ttl: Seconds,
    member: String,
) -> ConsumerBuilder {
    let builder = client.consumer(name).ttl(ttl.0).value(member);
    let builder = if skip_trimmed { builder.skip_trimmed() } else { builder };
    let builder = filter.0.into_iter().fold(builder, |builder, name| builder.producer(name));
    let builder = filter.2.into_iter().fold(builder, |builder, name| builder.topic(name));
    filter.1.into_iter().fold(builder, |builder, keys| builder.keys(keys.0))
}

fn parse_codec(compression: &str) -> PyResult<CompressionCodec> {
    match compression {
        "none" => Ok(CompressionCodec::None),
        "lz4" => Ok(CompressionCodec::Lz4),
        "zstd" => Ok(CompressionCodec::Zstd),
        other => {
            Err(PyValueError::new_err(format!("compression must be 'none', 'lz4' or 'zstd', not {other:?}")))
        }
    }
}

#[pyclass(frozen, module = "pysequor._native")]
pub(crate) struct Connection(ProcessLocal<()>);

#[pymethods]
impl Connection {
    /// Starts the runtime thread. Also returns a file descriptor for its log lines, which the caller must close.
    #[staticmethod]
    fn start(context: PathBuf, request_timeout: Seconds) -> PyResult<(Self, RawFd)> {
        let mut config = Config::load(context)
            .map_err(|error| BindingError::from_error(ExceptionKind::ConnectError, &error))?;
        config.request_timeout = request_timeout.0;
        let (sink, logs) = LogSink::new()?;
        Ok((Self(RuntimeThread::start(config, sink)?.process_local(())), logs.into_raw_fd()))
    }

    fn connect(&self) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move { runtime.client.kv().await.map(drop) })
    }

    fn close(&self) -> PyResult<Call> {
        Ok(self.0.get()?.1.close())
    }

    fn get(&self, key: BytesArg) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            Ok(runtime
                .client
                .kv()
                .await?
                .get(key.0)
                .await
                .map_err(BindingError::from_read)?
                .map(to_item_tuple))
        })
    }

    fn items(&self, prefix: BytesArg) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            let all = runtime.client.kv().await?.all(RangeQuery::new(KeyRange::prefix(prefix.0))).await;
            Ok(all
                .map_err(BindingError::from_read)?
                .page
                .items
                .into_iter()
                .map(to_item_tuple)
                .collect::<Vec<_>>())
        })
    }

    fn put(&self, key: BytesArg, value: BytesArg, ttl: Option<Seconds>) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move {
            let kv = runtime.client.kv().await?;
            Ok(match ttl {
                Some(ttl) => kv.put_with_ttl(key.0, value.0, ttl.0).await?.0,
                None => kv.put(key.0, value.0).await?.0,
            })
        })
    }

    /// Puts a key if it was last modified at `revision` or, without a revision, if it is absent. Returns the new
    /// revision, or the current item on a conflict.
    fn compare_and_set(&self, key: BytesArg, value: BytesArg, revision: Option<u64>) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move {
            let kv = runtime.client.kv().await?;
            let result = match revision {
                Some(revision) => kv.update(key.0, value.0, Revision(revision)).await?,
                None => kv.create(key.0, value.0).await?,
            };
            Ok(match result {
                CasResult::Written { revision } => (Some(revision.0), None),
                CasResult::Conflict { current } => (None, current.map(to_item_tuple)),
            })
        })
    }

    fn delete(&self, key: BytesArg) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move {
            Ok(runtime.client.kv().await?.delete(KeyRange::One(key.0)).await? > 0)
        })
    }

    fn add(&self, key: BytesArg, by: i64) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move { Ok(runtime.client.kv().await?.add(key.0, by).await?) })
    }

    fn transact(&self, when: Vec<CompareArg>, then: BranchArg, otherwise: BranchArg) -> PyResult<Call> {
        let transaction = to_transaction(when, then, otherwise)?;
        self.0.spawn_write(|_, runtime| async move {
            Ok(to_result_tuple(runtime.client.kv().await?.transact(transaction).await?))
        })
    }

    /// Returns the fields of a `pysequor.LoadedTopic`.
    fn load_topic(&self, name: String) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            let loaded = runtime.client.client().await?.load_topic(&name).await.map_err(topic::from_load)?;
            let records: Vec<_> = loaded.records.into_iter().map(to_record_tuple).collect();
            Ok((loaded.name, loaded.id.map(|id| id.0), loaded.end.0, records))
        })
    }

    /// Returns the first id and the exclusive end of the range.
    fn allocate_ids(
        &self,
        name: String,
        count: u64,
        start: u64,
        must_exist: bool,
        idempotency_key: Option<String>,
    ) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move {
            let sequence = runtime.client.client().await?.ids(name).start_at(start);
            let sequence = if must_exist { sequence.must_exist() } else { sequence };
            let ids = match idempotency_key {
                Some(key) => sequence.take_once(count, &key).await?,
                None => sequence.take(count).await?,
            };
            Ok((ids.start, ids.end))
        })
    }

    fn follow(&self, prefix: BytesArg) -> PyResult<Settings> {
        Ok(Settings::start(self.0.get()?.1, WatchQuery::new(KeyRange::prefix(prefix.0)).with_snapshot()))
    }

    fn append_once(&self, name: String, records: Vec<RecordArg>) -> PyResult<Call> {
        let records: Vec<_> = records.into_iter().map(|RecordArg(record)| record).collect();
        self.0.spawn_write(|_, runtime| async move {
            let client = runtime.client.client().await?;
            let mut backoff = CasBackoff::new(client);
            loop {
                let error = match client.append_once(&name, records.iter().cloned()).await {
                    Ok(done) => return Ok((done.already, done.new)),
                    Err(error) => error,
                };
                // Retry if this producer was fenced: another process may be writing the same records.
                if !is_fenced(&error) || backoff.sleep_after_conflict().await.is_err() {
                    return Err(BindingError::from_append_once(&name, &error));
                }
            }
        })
    }

    fn producer(&self, name: String, compression: &str) -> PyResult<Call> {
        let codec = parse_codec(compression)?;
        self.0.spawn_cancellable(|_, runtime| async move {
            let opened = runtime.client.client().await?.producer(name).compress(codec).open().await;
            let opened = opened.map_err(|error| BindingError::from_write(error.outcome(), &error))?;
            Ok(Producer::start(&runtime, Some(Arc::new(opened)), None))
        })
    }

    /// Waits until this process is the leader of an elected producer.
    fn campaign(&self, name: String, value: BytesArg, ttl: Seconds, delay: Seconds) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            sleep(delay.0).await;
            let candidate = runtime.client.client().await?.elected_producer(name).ttl(ttl.0).value(value.0);
            Ok(Term::new(&runtime, candidate.campaign().await?))
        })
    }

    fn anonymous_producer(&self) -> PyResult<Producer> {
        Ok(Producer::start(self.0.get()?.1, None, None))
    }

    /// Begins a transaction with its own anonymous producer, because a producer has only one at a time.
    fn begin(&self, timeout: Seconds, create_key: Option<BytesArg>, compression: &str) -> PyResult<Call> {
        let codec = parse_codec(compression)?;
        self.0.spawn_cancellable(|_, runtime| async move {
            let client = runtime.client.client().await?;
            let opened = client.anonymous_producer(SESSION_TTL).compress(codec).open().await;
            let opened = opened.map_err(|error| BindingError::from_write(error.outcome(), &error))?;
            Transaction::begin(&runtime, &opened, timeout, create_key).await
        })
    }

    fn transactions(&self) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            let client = runtime.client.client().await?;
            let all = client.transactions().list().await.map_err(BindingError::from_read)?;
            Ok(all.into_iter().map(TransactionFields::from).collect::<Vec<_>>())
        })
    }

    fn abort_transaction(&self, id: u64) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move {
            let transactions = runtime.client.client().await?.transactions();
            let all = transactions.list().await.map_err(BindingError::from_read)?;
            let Some(found) = all.iter().find(|it| it.id.0 == id) else { return Ok(false) };
            Ok(transactions.abort(found).await?)
        })
    }

    fn tail(
        &self,
        start: Option<u64>,
        filter: ReadFilter,
        follow: bool,
        skip_trimmed: bool,
    ) -> PyResult<Call> {
        let (producer, keys, topic) = filter;
        let filter = RecordFilter {
            last_skipped_removal: if skip_trimmed { RemovalId::ALL } else { RemovalId::NONE },
            producer,
            keys: keys.map(|keys| keys.0),
            ..topic.as_deref().map(RecordFilter::topic).unwrap_or_default()
        };
        if skip_trimmed && filter.topic.is_some() {
            return Err(pyo3::exceptions::PyValueError::new_err(
                "`skip_trimmed` needs the whole log or a prefix. For one topic, omit `start`",
            ));
        }
        self.0.spawn_cancellable(|_, runtime| async move {
            let client = runtime.client.client().await?;
            let log = client.bounds(topic.as_deref()).await.map_err(BindingError::from_read)?;
            let tail = match start {
                Some(start) => client.tail_filtered(Offset(start), filter).await?,
                None => client.tail_from_earliest(log.first..log.end, filter).await?,
            };
            Ok(Reader::from_tail(&runtime, tail, (!follow).then_some(log.end)))
        })
    }

    #[pyo3(signature = (topic))]
    fn end(&self, topic: Option<String>) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            Ok(runtime
                .client
                .client()
                .await?
                .bounds(topic.as_deref())
                .await
                .map_err(BindingError::from_read)?
                .end
                .0)
        })
    }

    fn create_topic(&self, name: String, retention: RetentionTuple) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move {
            let created =
                runtime.client.client().await?.topics().create(&name, to_retention(retention)).await;
            created.map(to_topic_tuple).map_err(topic::from_change)
        })
    }

    fn alter_topic(&self, name: String, retention: RetentionTuple, shorten: bool) -> PyResult<Call> {
        let shortening = topic::to_shortening_policy(shorten);
        self.0.spawn_write(|_, runtime| async move {
            let client = runtime.client.client().await?;
            let altered = client.topics().set_retention(&name, to_retention(retention), shortening).await;
            altered.map(to_topic_tuple).map_err(topic::from_change)
        })
    }

    fn set_retention_rule(&self, prefix: String, retention: RetentionTuple, shorten: bool) -> PyResult<Call> {
        let shortening = topic::to_shortening_policy(shorten);
        self.0.spawn_write(|_, runtime| async move {
            let client = runtime.client.client().await?;
            let set = client.topics().set_retention_rule(&prefix, to_retention(retention), shortening).await;
            set.map_err(topic::from_change)
        })
    }

    fn retention_rules(&self) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            let client = runtime.client.client().await?;
            let rules = client.topics().retention_rules().await.map_err(topic::from_describe)?;
            Ok(rules
                .into_iter()
                .map(|it| (it.prefix, topic::to_retention_tuple(it.retention)))
                .collect::<Vec<_>>())
        })
    }

    fn preview_retention(&self, pattern: &str, retention: RetentionTuple) -> PyResult<Call> {
        let scope = topic::to_retention_scope(pattern);
        self.0.spawn_cancellable(|_, runtime| async move {
            let client = runtime.client.client().await?;
            let preview = client.topics().preview_retention(&scope, to_retention(retention)).await;
            let deletions = preview.map_err(topic::from_describe)?.deletions;
            Ok(deletions.into_iter().map(|it| (it.topic, it.records, it.bytes)).collect::<Vec<_>>())
        })
    }

    fn topic(&self, name: String) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            let found =
                runtime.client.client().await?.topics().get(&name).await.map_err(topic::from_describe)?;
            Ok(found.map(to_topic_tuple))
        })
    }

    fn topics(&self, prefix: String) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            let all = runtime
                .client
                .client()
                .await?
                .topics()
                .list(&prefix)
                .await
                .map_err(BindingError::from_read)?;
            Ok(all.into_iter().map(to_topic_tuple).collect::<Vec<_>>())
        })
    }

    fn trim_topic(&self, name: String, before: u64, unprocessed: String) -> PyResult<Call> {
        let policy = match &*unprocessed {
            "reject" => UnprocessedPolicy::Reject,
            "keep" => UnprocessedPolicy::Keep,
            "delete" => UnprocessedPolicy::Delete,
            _ => return Err(PyValueError::new_err("`unprocessed` must be 'reject', 'keep' or 'delete'")),
        };
        self.0.spawn_write(|_, runtime| async move {
            let trimmed = runtime.client.client().await?.topics().trim(&name, Offset(before), policy).await;
            let trimmed = trimmed.map_err(topic::from_trim)?;
            for error in &trimmed.undecodable_groups {
                tracing::warn!(target: "sequor", "a consumer group may have needed what was trimmed: {error}");
            }
            Ok(trimmed.first.0)
        })
    }

    fn delete_topic(&self, name: String) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move {
            runtime.client.client().await?.topics().delete(&name).await.map_err(topic::from_change)
        })
    }

    fn group(
        &self,
        name: String,
        filter: ReadFilter,
        follow: bool,
        skip_trimmed: bool,
        ttl: Seconds,
        member: String,
    ) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            let client = runtime.client.client().await?;
            let join = group_builder(client, &name, filter, skip_trimmed, ttl, member).join();
            let consumer = log_if_slow(format!("the active member of the group {name}"), join).await?;
            let end = if follow {
                None
            } else {
                Some(
                    client
                        .bounds(consumer.group().filter.topic.as_deref())
                        .await
                        .map_err(BindingError::from_read)?
                        .end,
                )
            };
            let state = consumer.state().cloned();
            Ok((Reader::from_group(&runtime, consumer, end), state))
        })
    }

    fn consume(
        &self,
        name: String,
        filter: ReadFilter,
        options: ConsumeOptions,
        ttl: Seconds,
        member: String,
    ) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            let topic = filter.2.clone();
            let builder = group_builder(
                runtime.client.client().await?,
                &name,
                filter,
                options.skip_trimmed,
                ttl,
                member,
            );
            GroupMember::start(&runtime, builder, topic.as_deref(), options).await
        })
    }

    /// Returns the dead letters of all partitions of a group, each as the fields of a `pysequor.DeadLetter`.
    fn dead_letters(&self, group: String) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            let client = runtime.client.client().await?;
            let mut all = Vec::new();
            for partition in client.groups().partitions(&group).await.map_err(BindingError::from_read)? {
                let mut from = Offset(0);
                loop {
                    let page = client
                        .dead_letters()
                        .list(&partition.name, from)
                        .await
                        .map_err(BindingError::from_read)?;
                    let Some(last) = page.last() else { break };
                    from = last.record.offset.plus(1);

                    all.extend(page.into_iter().map(|it| {
                        (
                            partition.name.clone(),
                            to_record_tuple(it.record),
                            it.reason,
                            it.at_ms,
                            it.is_retry_pending,
                        )
                    }));
                }
            }
            Ok(all)
        })
    }

    fn retry_dead_letter(&self, partition: String, offset: u64) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move {
            Ok(runtime.client.client().await?.dead_letters().retry(&partition, Offset(offset)).await?)
        })
    }

    fn delete_dead_letter(&self, partition: String, offset: u64) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move {
            Ok(runtime.client.client().await?.dead_letters().delete(&partition, Offset(offset)).await?)
        })
    }

    fn lock(
        &self,
        name: String,
        value: BytesArg,
        times: (Seconds, Option<Seconds>),
        fence: Option<BytesArg>,
        slots: usize,
    ) -> PyResult<Call> {
        let (ttl, wait) = times;
        self.0.spawn_cancellable(|_, runtime| async move {
            let what = format!("the lock {name}");
            let lock_builder =
                runtime.client.client().await?.lock(name).ttl(ttl.0).value(value.0).slots(slots);
            let lock_builder =
                wait.into_iter().fold(lock_builder, |lock_builder, wait| lock_builder.wait(wait.0));
            let lock_builder = fence
                .into_iter()
                .fold(lock_builder, |lock_builder, keys| lock_builder.fence(FenceScope::Prefix(keys.0)));
            Ok(Lock::new(
                &runtime,
                log_if_slow(what, lock_builder.acquire()).await.map_err(BindingError::from_lock_wait)?,
            ))
        })
    }

    fn holders(&self, name: String) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            let holders = runtime
                .client
                .client()
                .await?
                .locks()
                .holders(&name)
                .await
                .map_err(BindingError::from_read)?;
            Ok(holders.iter().map(|it| String::from_utf8_lossy(&it.value).into_owned()).collect::<Vec<_>>())
        })
    }

    fn once(&self, name: String, options: OnceOptions) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            log_if_slow(format!("another caller of {name}"), once::claim(&runtime, name, options)).await
        })
    }

    fn tasks(&self, prefix: String, only_unknown: bool) -> PyResult<Call> {
        self.0.spawn_cancellable(|_, runtime| async move {
            let client = runtime.client.client().await?;
            let tasks = if only_unknown {
                sequor_jobs::unknown_tasks(client, &prefix).await
            } else {
                sequor_jobs::list_tasks(client, &prefix).await
            };
            let tasks = tasks.map_err(BindingError::from_read)?;
            for error in &tasks.decode_errors {
                tracing::warn!(target: "sequor", "the list of tasks is incomplete: {error}");
            }
            Ok(tasks.items.into_iter().map(to_task_tuple).collect::<Vec<_>>())
        })
    }

    fn resolve_task(&self, name: String, is_done: bool, result: Option<BytesArg>) -> PyResult<Call> {
        let resolution =
            if is_done { TaskResolution::Done(result.map(|it| it.0)) } else { TaskResolution::Again };
        self.0.spawn_write(|_, runtime| async move {
            Ok(runtime.client.client().await?.once(name).resolve(resolution).await?)
        })
    }

    fn delete_task(&self, name: String) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move {
            match runtime.client.client().await?.once(name).delete().await {
                Err(TaskUpdateError::NotFound(_)) => Ok(false),
                deleted => Ok(deleted.map(|()| true)?),
            }
        })
    }

    fn delete_tasks(&self, prefix: String) -> PyResult<Call> {
        self.0.spawn_write(|_, runtime| async move {
            Ok(sequor_jobs::delete_tasks(runtime.client.client().await?, &prefix).await?.deleted)
        })
    }
}
