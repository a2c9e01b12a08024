//! The record of the servers that restores have superseded. The cluster only stores and delivers
//! fence orders: the server that an order names decides whether it is valid.

use holdfast_core::domain::{AuditOutcome, Right, limits};

use crate::apply::{Batch, Context, RuleResult, require_node};
use crate::query::former_servers_from;
use crate::records::keys;
use crate::{Accepted, FenceStep, FormerServers, Rejection, StoreError, Table, codec};

impl Batch<'_> {
    pub(in crate::apply) fn fence_step(
        &mut self,
        context: &Context<'_>,
        step: &FenceStep,
    ) -> RuleResult<Accepted> {
        let mut former = former_servers_from(&self.txn)?;
        match step {
            FenceStep::Supersede { servers } => {
                require_node(context)?;
                let now = context.command.time.as_millis();
                let generation = now.max(former.generation.saturating_add(1));
                let combined = [former.servers.as_slice(), servers].concat();
                let (_, newest) =
                    combined.split_at(combined.len().saturating_sub(limits::MAX_FORMER_SERVERS));

                // This drops the orders in the backup, so that a restore never stops a server.
                former = FormerServers { generation, servers: Vec::new() };
                former.add(newest);
            }
            FenceStep::Discover { servers } => {
                require_node(context)?;
                if !former.add(servers) {
                    return Ok(Accepted::Done { changed: false });
                }
            }
            FenceStep::Order(order) => {
                if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCluster)? {
                    return Ok(accepted);
                }

                let fields = order.fields();
                let named = former
                    .servers
                    .iter_mut()
                    .find(|server| server.is(fields.node, fields.incarnation));
                let named = named.filter(|_| fields.generation == former.generation);
                let server = named.ok_or(Rejection::UnknownFormerServer)?;

                server.order = Some(order.clone());
                server.is_fenced = false;
                self.put_former_servers(&former)?;
                return self.finish_change(context, true);
            }
            FenceStep::Response { node, order, is_fenced } => {
                require_node(context)?;
                let Some(server) = former.servers.iter_mut().find(|server| {
                    (server.node, server.order_id()) == (*node, Some(*order))
                        && server.is_fenced != *is_fenced
                }) else {
                    return Ok(Accepted::Done { changed: false });
                };

                server.is_fenced = *is_fenced;
                let body = &context.command.body;
                self.record(context, body.audit_action(), AuditOutcome::Ok, body.audit_fields());
            }
        }

        self.put_former_servers(&former)?;
        Ok(Accepted::Done { changed: true })
    }

    fn put_former_servers(&mut self, former: &FormerServers) -> Result<(), StoreError> {
        self.txn.put(Table::Controls, &keys::FORMER_SERVERS.into(), codec::encode(former))
    }
}
