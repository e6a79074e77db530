//! Conversions of key transactions and their results from and to Python.

use pyo3::{exceptions::PyValueError, prelude::*};
use sequor_client::{
    Compare, CompareOp, KeyRange, Offset, Op, OpResult, RangeQuery, TopicId, Transaction, TransactionResult,
    protocol::{Revision, partition},
};

use crate::{
    error::{BindingError, ExceptionKind},
    record::{BytesArg, KvItemTuple, RecordArg, to_item_tuple},
};

/// A `pysequor.Compare`. Each kind uses only some of the fields.
#[derive(FromPyObject)]
pub(crate) struct CompareArg {
    kind: String,
    /// The key, or the name of the topic.
    subject: BytesArg,
    operator: String,
    /// The value of the key.
    data: BytesArg,
    /// The version or revision of the key, or the end offset of the topic.
    number: u64,
    topic_id: Option<u64>,
}

impl CompareArg {
    fn into_compare(self) -> PyResult<Compare> {
        let operator = match &*self.operator {
            "==" => CompareOp::Equal,
            "!=" => CompareOp::NotEqual,
            "<" => CompareOp::Less,
            ">" => CompareOp::Greater,
            other => return Err(PyValueError::new_err(format!("use '==', '!=', '<' or '>', not {other:?}"))),
        };
        let subject = self.subject.0;
        Ok(match &*self.kind {
            "value" => Compare::Value(KeyRange::One(subject), operator, self.data.0),
            "version" => Compare::Version(KeyRange::One(subject), operator, self.number),
            "revision" => Compare::Modified(KeyRange::One(subject), operator, Revision(self.number)),
            "topic" => Compare::TopicUnchanged {
                topic: partition::stored_name(&String::from_utf8_lossy(&subject)).to_owned(),
                id: self.topic_id.map(TopicId),
                end: Offset(self.number),
            },
            other => return Err(PyValueError::new_err(format!("there is no compare {other:?}"))),
        })
    }
}

/// The key operations of a branch, each as its kind, key and value, and the records of the branch.
pub(crate) type BranchArg = (Vec<(String, BytesArg, BytesArg)>, Vec<RecordArg>);

fn to_op((kind, key, value): (String, BytesArg, BytesArg)) -> PyResult<Op> {
    match &*kind {
        "put" => Ok(Op::put(key.0, value.0)),
        "delete" => Ok(Op::delete(KeyRange::One(key.0))),
        "get" => Ok(Op::get(RangeQuery::new(KeyRange::One(key.0)))),
        other => Err(PyValueError::new_err(format!("there is no operation {other:?}"))),
    }
}

pub(crate) fn to_transaction(
    when: Vec<CompareArg>,
    then: BranchArg,
    otherwise: BranchArg,
) -> PyResult<Transaction> {
    let not_written = |error| BindingError::from_error(ExceptionKind::NotWritten, &error);
    let mut transaction = Transaction::new();
    for compare in when {
        transaction = transaction.when(compare.into_compare()?);
    }
    for op in then.0 {
        transaction = transaction.then(to_op(op)?);
    }
    for RecordArg(record) in then.1 {
        transaction = transaction.append(&record).map_err(not_written)?;
    }
    for op in otherwise.0 {
        transaction = transaction.otherwise(to_op(op)?);
    }
    for RecordArg(record) in otherwise.1 {
        transaction = transaction.append_otherwise(&record).map_err(not_written)?;
    }
    Ok(transaction)
}

/// Whether an operation has deleted a key, and the item that it has read. `None` if the result is not available.
type OpResultTuple = Option<(bool, Option<KvItemTuple>)>;

/// The index of the failed compare, the revision, the results of the key operations, the log offset of the first
/// record, and the first topic offset of each batch that has a topic.
type TransactionResultTuple = (Option<u32>, u64, Vec<OpResultTuple>, Option<u64>, Vec<u64>);

fn to_op_result_tuple(result: OpResult) -> OpResultTuple {
    match result {
        OpResult::Put { .. } => Some((false, None)),
        OpResult::Deleted { count, .. } => Some((count > 0, None)),
        // A full response leaves the key unread, which must not look like a missing key.
        OpResult::Get(page) if page.items.is_empty() && page.rest.is_some() => None,
        OpResult::Get(mut page) => Some((false, page.items.pop().map(to_item_tuple))),
        _ => None,
    }
}

pub(crate) fn to_result_tuple(done: TransactionResult) -> TransactionResultTuple {
    (
        done.failed_compare.map(|failed| failed.compare),
        done.revision.0,
        done.results.into_iter().map(to_op_result_tuple).collect(),
        done.offset.map(|offset| offset.0),
        done.topic_offsets.iter().map(|offset| offset.0).collect(),
    )
}
