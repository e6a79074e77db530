//! Listing, previewing and changing retentions.

use crate::{
    error::CallError,
    protocol::{
        ListRetentionRulesRequest, ListTopicsRequest, PreviewRetentionRequest, RetentionPreview,
        RetentionRule, RetentionScope, SetRetentionRuleRequest, TopicChange, TopicError, TopicId, TopicInfo,
        TopicRetention, UNNAMED_TOPIC,
    },
    records::topics::Topics,
};

/// What a change does if it lowers the age limit or the size limit that applies, or adds one.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ShorteningPolicy {
    /// The leader rejects the change with [`TopicError::RetentionShortened`], even if it would delete nothing yet.
    #[default]
    Reject,
    /// The brokers delete the records that the new retention does not keep, even if a consumer group needs them.
    Allow,
}

impl Topics<'_> {
    /// Replaces a topic's own retention. The empty name selects the records without a topic, and requires an
    /// administrator. The audit log records the old and the new value.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] with [`TopicError::NotFound`] if the topic does not exist, or with
    /// [`TopicError::RetentionShortened`] as `shortening` specifies. See [`CallError`] for the other errors.
    pub async fn set_retention(
        self,
        name: &str,
        retention: TopicRetention,
        shortening: ShorteningPolicy,
    ) -> Result<TopicInfo, CallError> {
        let id = if name == UNNAMED_TOPIC { TopicId::UNNAMED } else { self.get_existing(name).await?.id };
        let change = match shortening {
            ShorteningPolicy::Reject => TopicChange::ExtendRetention(id, retention),
            ShorteningPolicy::Allow => TopicChange::SetRetention(id, retention),
        };
        self.apply_change(name, change).await
    }

    /// Sets the retention that present and future topics with a name prefix inherit. The prefix has no `*`, and the
    /// empty one is the cluster's default. [`TopicRetention::Inherited`] removes the rule, or resets the default to
    /// [`TopicRetention::FOREVER`]. The audit log records the old and the new value.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the prefix is invalid or the client is no administrator, with
    /// [`TopicError::RetentionShortened`] as `shortening` specifies, or with [`TooMany`](crate::Rejection::TooMany) if
    /// there are 200 other rules. See [`CallError`] for the other errors.
    pub async fn set_retention_rule(
        self,
        prefix: &str,
        retention: TopicRetention,
        shortening: ShorteningPolicy,
    ) -> Result<(), CallError> {
        let may_shorten = shortening == ShorteningPolicy::Allow;
        self.client.call(SetRetentionRuleRequest { prefix: prefix.to_owned(), retention, may_shorten }).await
    }

    /// Returns all retention rules, sorted by prefix. The first one is the cluster's default.
    ///
    /// # Errors
    ///
    /// Fails like [`Topics::list`].
    pub async fn retention_rules(self) -> Result<Vec<RetentionRule>, CallError> {
        self.client.call(ListRetentionRulesRequest).await
    }

    /// Returns the retention and the size of the records without a topic.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the client has no ACL rule. See [`CallError`] for the other errors.
    pub async fn unnamed(self) -> Result<TopicInfo, CallError> {
        let mut page =
            self.client.call(ListTopicsRequest { from: UNNAMED_TOPIC.to_owned(), limit: 1 }).await?;
        page.topics
            .pop()
            .ok_or_else(|| CallError::Rejected(TopicError::NotFound.into_rejection(UNNAMED_TOPIC)))
    }

    /// Estimates what a new setting would delete now, with one item for each topic, sorted by name. It changes nothing.
    /// A large preview takes several requests, and is not a snapshot.
    ///
    /// # Errors
    ///
    /// Returns [`CallError::Rejected`] if the name is invalid, if the topic does not exist, or if the client lacks the
    /// ACL rule: `manage` for a named topic, and otherwise `read state`. See [`CallError`] for the other errors.
    pub async fn preview_retention(
        self,
        scope: &RetentionScope,
        retention: TopicRetention,
    ) -> Result<RetentionPreview, CallError> {
        let request = |from| PreviewRetentionRequest { scope: scope.clone(), retention, from };
        let mut all = self.client.call(request(None)).await?;
        while let Some(from) = all.next.take() {
            let page = self.client.call(request(Some(from))).await?;
            all.preview.deletions.extend(page.preview.deletions);
            all.next = page.next;
        }

        all.preview.deletions.sort_by(|a, b| a.topic.cmp(&b.topic));
        all.preview.deletions.dedup_by(|part, total| {
            let is_same_topic = part.topic == total.topic;
            if is_same_topic {
                total.records += part.records;
                total.bytes += part.bytes;
            }
            is_same_topic
        });
        Ok(all.preview)
    }
}
