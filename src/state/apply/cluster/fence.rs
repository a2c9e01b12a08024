//! The record of the servers that restores have superseded. The cluster only stores and delivers
//! fence orders: the server that an order names decides whether it is valid.

use holdfast_core::domain::{AuditOutcome, Right, limits};

use crate::apply::{Batch, Context, RuleResult, require_node};
use crate::query::former_servers_from;
use crate::records::keys;
use crate::{Accepted, FenceStep, FormerServers, Rejection, StoreError, Table, codec};

impl Batch<'_> {
    pub(in crate::apply) fn apply_fence_step(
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
                let all_servers = [former.servers.as_slice(), servers].concat();
                let excess = all_servers.len().saturating_sub(limits::MAX_FORMER_SERVERS);
                let (_, newest) = all_servers.split_at(excess);

                // Rebuild the list, which drops the fence orders that were in the backup. A restore
                // by itself must never stop a server.
                former = FormerServers { generation, servers: Vec::new() };
                former.add(newest);
            }
            FenceStep::Discover { servers } => {
                require_node(context)?;
                let changed = former.add(servers);
                if !changed {
                    return Ok(Accepted::Done { changed: false });
                }
            }
            FenceStep::Order(order) => {
                if let Some(accepted) = self.replay_or_authorize(context, Right::ChangeCluster)? {
                    return Ok(accepted);
                }

                let fields = order.fields();
                if fields.generation != former.generation {
                    return Err(Rejection::UnknownFormerServer.into());
                }
                let server = former
                    .servers
                    .iter_mut()
                    .find(|server| server.is(fields.node, fields.incarnation))
                    .ok_or(Rejection::UnknownFormerServer)?;

                server.order = Some(order.clone());
                server.is_fenced = false;
                self.put_former_servers(&former)?;
                return self.finish_effective_change(context);
            }
            FenceStep::Response { node, order, is_fenced } => {
                require_node(context)?;
                let Some(server) = former.servers.iter_mut().find(|server| {
                    server.node == *node
                        && server.order_id() == Some(*order)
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
