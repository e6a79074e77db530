//! Describes what keeps log segments on a disk.

use sequor_client::protocol::LogPinHolder;

/// Returns the name of a holder, and how an operator releases the segments that it pins.
pub fn pin_holder_name_and_advice(holder: LogPinHolder) -> (String, &'static str) {
    match holder {
        LogPinHolder::Records => ("records".into(), "`sequor trim` deletes the oldest ones"),
        LogPinHolder::KeyHistory => (
            "key history".into(),
            "`sequor kv compact REVISION` discards it, and `sequor kv retain` shortens it",
        ),
        LogPinHolder::Values => {
            ("the values of keys".into(), "`sequor kv del` and then `sequor kv compact` remove them")
        }
        LogPinHolder::Topics => (
            "topics with their own retention".into(),
            "`sequor topic list` shows their sizes, and `sequor topic trim` removes records",
        ),
        LogPinHolder::Transactions => (
            "open transactions".into(),
            "`sequor transaction list` shows them, and `sequor transaction abort` aborts one",
        ),
        LogPinHolder::Checkpoints => {
            ("its checkpoints".into(), "`sequor trim --before 0` makes it write new ones immediately")
        }
        LogPinHolder::Snapshot(broker) => (
            format!("the snapshot of broker {broker}"),
            "the pin ends with the transfer, whose progress `sequor member list` shows",
        ),
        LogPinHolder::Backup => ("a backup".into(), "the pin ends with the `sequor backup` command"),
    }
}
