//! Which engine on standby a prompt waits for, if none runs for it.

use super::{Prices, needs};
use protocol::id::Target;
use protocol::plan::StandbyState;

impl Prices<'_> {
    /// The one that serves soonest. The choice depends on the asker's site alone, so its nodes wake the same one.
    pub fn standby(&self) -> Option<(Target, StandbyState)> {
        let nodes = self.loads.nodes();
        let site = nodes.get(&self.query.me).map_or("", |node| node.site());
        let all = nodes
            .values()
            .flat_map(|node| node.view.profile.standby.iter().map(move |it| (node, it)));
        let fitting =
            all.filter(|(node, it)| needs::exclusion(node, &it.report, &self.query).is_none());
        let (node, best) =
            fitting.min_by_key(|(node, it)| (it.state, node.site() != site, it.start))?;
        Some((node.view.target(best.report.engine), best.state))
    }
}
