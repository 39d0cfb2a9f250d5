//! `route explain`: where a request would go, and why.

use crate::node::Node;
use serde_json::{Value, json};
use std::sync::Arc;
use wiring::request::Context;

impl Node {
    /// Explains the placement of a chat or messages body; nothing is served.
    pub(crate) async fn explain(self: &Arc<Self>, body: Value) -> Result<Value, String> {
        let view = Arc::new(crate::cluster::View(self.clone()));
        let volatile = self.config.http.volatile_lines.clone();
        let prompt = frontend::prompt_of(view, body, volatile).await?;
        let routing = self.catalog.routing(&prompt.model).map_or([0; 32], |(_, id)| id);
        let Context { index, loads, policy, .. } = &*self.requests;
        let query = self.requests.query(&prompt, routing, &[]);
        let explanation = router::explain(index, loads, &query, *policy, 0, self.clock.now());
        let text = explanation.to_string();
        let mut value = serde_json::to_value(&explanation).map_err(|error| error.to_string())?;
        value["text"] = json!(text);
        Ok(value)
    }
}
