//! `ListMembers` asks who belongs to the cluster. The leader adds what it knows of each member's log (`membership.rs`).

use sequor_protocol::{Genesis, ListMembers, Members, Refusal, Seated};

use super::{Ask, View};

impl Ask for ListMembers {
    fn answer(&self, view: View<'_>) -> Result<Members, Refusal> {
        let members = view.state.members.iter().map(|seated| Seated {
            id: seated.member.id,
            address: seated.member.address.clone(),
            seat: seated.seat,
            replaces: seated.replaces,
            lacks: None,
        });
        // If a new broker began with no members, it could elect itself and found a cluster of its own.
        let genesis = Genesis { lineage: view.lineage, sections: view.state.genesis.encode() };
        Ok(Members { members: members.collect(), newest: view.state.members.newest(), leader: None, genesis })
    }
}
