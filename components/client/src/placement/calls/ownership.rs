//! The call for the ownership table.

use esker_rpc::proto::esker::placement_admin_client::PlacementAdminClient;
use esker_rpc::proto::ownershippb::{GetOwnershipRequest, GetOwnershipResponse, Table};
use esker_rpc::proto::pdpb::ResponseHeader;
use esker_rpc::server::MAX_MESSAGE_BYTES;
use tonic::{Code, Response};

use crate::error::ClientError;
use crate::placement::{HasHeader, PlacementCalls};

impl_has_header!(GetOwnershipResponse);

impl PlacementCalls {
    /// For stores and bulk operations: the table of key ownership. With `claims_default`, the
    /// keyspace `DEFAULT` first claims its keys. A leader of release 0.2.0 has no table, so the
    /// client substitutes an empty one that is not enforced.
    pub async fn ownership(
        &self,
        claims_default: bool,
    ) -> Result<GetOwnershipResponse, ClientError> {
        let asked = self.shared.call("get_ownership", |route, header| async move {
            let request =
                route.request(GetOwnershipRequest { header: Some(header), claims_default });
            let client = PlacementAdminClient::new(route.channel);
            match client.max_decoding_message_size(MAX_MESSAGE_BYTES).get_ownership(request).await {
                Err(status) if status.code() == Code::Unimplemented => {
                    let (header, table) = (Some(ResponseHeader::default()), Some(Table::default()));
                    Ok(Response::new(GetOwnershipResponse {
                        header,
                        table,
                        refusal: String::new(),
                    }))
                }
                outcome => outcome,
            }
        });
        asked.await
    }
}
