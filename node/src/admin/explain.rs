//! `route explain`: where a request would go, and why.

use crate::node::Node;
use serde_json::{Value, json};
use std::sync::Arc;

impl Node {
    /// Explains the placement of a chat or messages body; nothing is served.
    pub(crate) async fn explain(self: &Arc<Self>, body: Value) -> Result<Value, String> {
        let view = Arc::new(crate::requests::view::View(self.clone()));
        let volatile = self.config.http.volatile_lines.clone();
        let (prompt, want) = frontend::prompt_of(view, body, volatile).await?;
        let route = crate::requests::entry::route(self, &prompt, want)
            .await
            .map_err(|why| why.to_string())?;
        let others = self.requests.loads.nodes().keys().copied().collect::<Vec<_>>();
        let avoid: Vec<_> = others
            .into_iter()
            .filter(|node| route.only.is_some_and(|only| only != *node))
            .collect();
        let explanation =
            self.requests.price(&prompt, &route, &avoid, self.clock.now()).explain(0, route.chosen);
        let text = explanation.to_string();
        let mut value = serde_json::to_value(&explanation).map_err(|error| error.to_string())?;
        value["text"] = json!(text);
        Ok(value)
    }
}
