//! `ListMembersRequest` returns the members of the cluster. The leader adds the replication lag of each member
//! (`membership.rs`).

use sequor_protocol::{EncodedInitialConfig, ListMembersRequest, ListMembersResponse, MemberInfo, Rejection};

use super::{ReadContext, ReadOp};

impl ReadOp for ListMembersRequest {
    fn execute(&self, view: ReadContext<'_>) -> Result<ListMembersResponse, Rejection> {
        let members = view.state.members.iter().map(|member| MemberInfo {
            id: member.member.id,
            address: member.member.address.clone(),
            role: member.role,
            replaces: member.replaces,
            lag: None,
            snapshot: None,
        });

        // Include the initial configuration, which a joining broker needs. If that broker started without the initial
        // members, it could elect itself and bootstrap a separate cluster.
        let genesis =
            EncodedInitialConfig { timeline: view.timeline, sections: view.state.initial_config.encode() };
        Ok(ListMembersResponse {
            members: members.collect(),
            newest: view.state.members.highest_id_ever(),
            leader: None,
            genesis,
        })
    }
}
