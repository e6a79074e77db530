//! Checks at compile time that the functions of the client and of this crate accept the usual string types as names.

#![expect(dead_code, reason = "the test is that these functions compile")]

use std::{num::NonZeroU32, time::Duration};

use sequor_client::{
    Client, Compare, Config, KeyRange, Offset, Op, Record, RecordFilter, Revision, TopicRetention,
    UnprocessedPolicy,
};
use sequor_jobs::{JobRunHandle, JobsExt as _, Schedule, ScheduleClient};

/// Defines a function that passes `name()` to each function that keeps its argument.
macro_rules! calls_that_keep_a_name {
    ($function:ident, $name:ty) => {
        fn $function(client: &Client, config: Config, name: fn() -> $name) {
            drop(Record::tombstone(name()).with_topic(name()).with_key(name()).with_header(name(), name()));
            drop((config.impersonating(name()), RecordFilter::topic(name())));
            drop((client.producer(name()), client.elected_producer(name()).value(name())));
            drop((client.append_once(name(), []), client.tail_topic(name(), Offset(0))));
            drop((client.producers().get(name()), client.producers().list(name(), 1)));
            drop(client.consumer(name()).topic(name()).producer(name()).keys(name()).value(name()));
            drop((client.lock(name()).value(name()), client.ids(name())));

            let kv = client.kv();
            drop((kv.get(name()), kv.history(name(), None, 1), kv.add(name(), 1)));
            drop((kv.put(name(), name()), kv.put_with_ttl(name(), name(), Duration::ZERO)));
            drop((
                kv.create(name(), name()),
                kv.update(name(), name(), Revision(1)),
                kv.cas(name(), None, name()),
            ));
            drop((Op::put(name(), name()), Op::add(name(), 1), Compare::absent(name())));
            drop((KeyRange::one(name()), KeyRange::prefix(name())));
            drop((KeyRange::between(name(), name()), KeyRange::starting_at(name())));

            drop((client.once(name()).work(name()).worker(name()), client.reboot_lock(name())));
            drop(JobRunHandle::new(client, name(), name()).run(name(), Duration::ZERO));
            drop(Schedule::new(name(), [name()]));
        }
    };
}

calls_that_keep_a_name!(keep_a_slice, &'static str);
calls_that_keep_a_name!(keep_a_borrowed_string, &'static String);
calls_that_keep_a_name!(keep_a_string, String);

/// The functions that only read a name take `&str`, to which `&String` coerces.
fn read_a_borrowed_string(client: &Client, name: fn() -> &'static String) {
    let topics = || client.topics();
    drop((client.bounds(Some(name())), client.offset_at_in(Some(name()), 0)));
    drop((topics().create(name(), TopicRetention::Inherited), topics().grow(name(), NonZeroU32::MIN)));
    drop((topics().get(name()), topics().list(name()), topics().delete(name())));
    drop(topics().trim(name(), Offset(0), UnprocessedPolicy::Reject));
    drop((client.groups().seek(name(), Offset(0)), client.groups().delete(name())));
    drop((client.dead_letters().list(name(), Offset(0)), client.producers().delete(name())));
    drop((client.locks().holders(name()), client.locks().watch_holder(name())));
    drop((client.acls().grant(name(), &[]), client.ids(name()).take_once(1, name())));
    drop((ScheduleClient::new(client).pause(name()), sequor_jobs::list_tasks(client, name())));
}
