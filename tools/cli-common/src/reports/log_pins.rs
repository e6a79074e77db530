//! Describes what keeps log segments on a disk.

use sequor_client::protocol::LogPinHolder;

/// How an operator makes the brokers retain fewer records.
pub const REMOVE_RECORDS_ADVICE: &str = "`sequor topic alter --retention` and `sequor topic trim` remove records of a \
     topic, and `sequor trim` those without a topic";

/// Returns the name of a holder, and how an operator releases the segments that it pins.
pub fn pin_holder_name_and_advice(holder: LogPinHolder) -> (String, &'static str) {
    match holder {
        LogPinHolder::Window => {
            ("its newest entries".into(), "the brokers reclaim the garbage in them when space is short")
        }
        LogPinHolder::KeyHistory => (
            "key history".into(),
            "`sequor kv compact REVISION` discards it, and `sequor kv retain` shortens it",
        ),
        LogPinHolder::Values => {
            ("the values of keys".into(), "`sequor kv del` and then `sequor kv compact` remove them")
        }
        LogPinHolder::Topics => ("retained records".into(), REMOVE_RECORDS_ADVICE),
        LogPinHolder::Transactions => (
            "open transactions".into(),
            "`sequor transaction list` shows them, and `sequor transaction abort` aborts one",
        ),
        LogPinHolder::Checkpoints => {
            ("its checkpoints".into(), "the pin ends when the broker has written two new ones")
        }
        LogPinHolder::Snapshot(broker) => (
            format!("the snapshot of broker {broker}"),
            "the pin ends with the transfer, whose progress `sequor member list` shows",
        ),
        LogPinHolder::Backup => ("a backup".into(), "the pin ends with the `sequor backup` command"),
    }
}
