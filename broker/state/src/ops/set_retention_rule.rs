//! `SetRetentionRuleRequest` changes the retention that the topics with a prefix inherit.
//!
//! A longer retention protects all of these topics at once. A shorter one takes effect when the leader has proposed
//! enough `ResolveRetention` operations to visit them.

use sequor_protocol::{
    LimitedResourceKind, Rejection, Response, SetRetentionRuleRequest, TopicRetention,
    limits::RETENTION_RULES_MAX,
};
use serde::{Deserialize, Serialize};

use super::{WriteEvaluation, WriteOp, WriteRequest};
use crate::{state_machine::StateMachine, topics::retention_change::RetentionChange};

/// Sets or removes the rule for a prefix.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct SetRetentionRule {
    /// The prefix, which is empty for the cluster's default.
    pub prefix: String,
    /// The retention. [`TopicRetention::Inherited`] removes the rule.
    pub retention: TopicRetention,
}

impl WriteRequest for SetRetentionRuleRequest {
    type Op = SetRetentionRule;

    fn evaluate(&self, state: &StateMachine) -> Result<WriteEvaluation<()>, Rejection> {
        let rules = state.topics.rules();
        let current = rules.get(&self.prefix);
        if current == self.retention {
            return Ok(WriteEvaluation::AlreadyApplied(Response::SetRetentionRule(())));
        }
        if current == TopicRetention::Inherited && rules.iter().len() >= RETENTION_RULES_MAX {
            let limit = RETENTION_RULES_MAX as u64;
            return Err(Rejection::TooMany { of: LimitedResourceKind::RetentionRules, limit });
        }
        if !self.may_shorten {
            RetentionChange::of_rule(&state.topics, &self.prefix, self.retention)
                .check_not_shortening(&format!("{}*", self.prefix))?;
        }
        Ok(WriteEvaluation::Write(()))
    }

    fn to_op(&self) -> SetRetentionRule {
        SetRetentionRule { prefix: self.prefix.clone(), retention: self.retention }
    }
}

impl WriteOp for SetRetentionRule {
    type Assignment = ();

    const OPCODE: u16 = 0x002c;

    fn is_applicable(&self, (): (), _: &StateMachine) -> bool {
        true
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.topics.set_rule(&self.prefix, self.retention);
        Response::SetRetentionRule(())
    }
}

/// Gives the next topics the retention of the current rules. No client sends it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResolveRetention;

impl WriteOp for ResolveRetention {
    type Assignment = ();

    const OPCODE: u16 = 0x4021;

    fn is_applicable(&self, (): (), state: &StateMachine) -> bool {
        state.topics.is_resolving_retention()
    }

    fn apply(&self, (): (), state: &mut StateMachine) -> Response {
        state.topics.resolve_next_retentions();
        // No client waits for this response.
        Response::Rejected(Rejection::Unavailable)
    }
}
