//! Sends task events to containerd. Each has its own connection, because the shim library's publisher stays
//! disconnected after containerd has restarted.

use containerd_shim::event::Event;
use containerd_shim::protos::protobuf::well_known_types::timestamp::Timestamp;
use containerd_shim::protos::shim::events::ForwardRequest;
use containerd_shim::protos::shim_async::{Client, EventsClient};
use containerd_shim::protos::ttrpc::context;
use containerd_shim::util::convert_to_any;

const TIMEOUT: std::time::Duration = std::time::Duration::from_secs(3);

/// containerd's ttrpc socket, and the namespace of the shim's containers.
#[derive(Debug, Clone)]
pub struct Events {
    pub address: String,
    pub namespace: String,
}

impl Events {
    /// A containerd that is down reads the state of every task when it starts, so a lost event isn't repeated.
    pub async fn publish(&self, event: impl Event + 'static) {
        let topic = event.topic();
        let forward = async {
            let mut request = ForwardRequest::new();
            let envelope = request.envelope.mut_or_insert_default();
            (envelope.topic, envelope.namespace) = (topic.clone(), self.namespace.clone());
            envelope.timestamp = Some(Timestamp::now()).into();
            envelope.event = Some(convert_to_any(Box::new(event))?).into();
            let client = Client::connect(&format!("unix://{}", self.address.trim_start_matches("unix://"))).await?;
            anyhow::Ok(EventsClient::new(client).forward(context::with_duration(TIMEOUT), &request).await?)
        };
        if let Err(error) = forward.await {
            log::warn!("can't publish {topic}: {error:#}");
        }
    }
}
