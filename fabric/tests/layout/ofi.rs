//! Checks `ofi::sys` against the libfabric headers.

use distkv_fabric::ofi::sys::*;

use super::{Layout, claims, differences};

fn structs() -> Vec<Layout> {
    vec![
        layout!(fid, "struct fid", Grows, { fclass, context, ops }),
        layout!(fi_ops, "struct fi_ops", Grows, { size, close, bind, control }),
        layout!(fi_tx_attr, "struct fi_tx_attr", Grows, {
            caps, mode, op_flags, msg_order, comp_order, inject_size, size, iov_limit, rma_iov_limit,
        }),
        layout!(fi_rx_attr, "struct fi_rx_attr", Grows, {
            caps, mode, op_flags, msg_order, comp_order, total_buffered_recv, size, iov_limit,
        }),
        layout!(fi_ep_attr, "struct fi_ep_attr", Grows, { r#type = "type", protocol, protocol_version, max_msg_size }),
        layout!(fi_domain_attr, "struct fi_domain_attr", Grows, {
            domain, name, threading, control_progress, data_progress, resource_mgmt, av_type, mr_mode,
        }),
        layout!(fi_fabric_attr, "struct fi_fabric_attr", Grows, { fabric, name, prov_name, prov_version }),
        layout!(fi_info, "struct fi_info", Grows, {
            next, caps, mode, addr_format, src_addrlen, dest_addrlen, src_addr, dest_addr, handle, tx_attr, rx_attr,
            ep_attr, domain_attr, fabric_attr, nic,
        }),
        layout!(fid_nic, "struct fid_nic", Grows, { fid, device_attr, bus_attr, link_attr }),
        layout!(fi_bus_attr, "struct fi_bus_attr", Grows, { bus_type, pci = "attr.pci" }),
        layout!(fi_pci_attr, "struct fi_pci_attr", Whole, { domain_id, bus_id, device_id, function_id }),
        layout!(fi_link_attr, "struct fi_link_attr", Grows, { address, mtu, speed }),
        layout!(fi_ops_fabric, "struct fi_ops_fabric", Grows, {
            size, domain, passive_ep, eq_open, wait_open, trywait,
        }),
        layout!(fid_fabric, "struct fid_fabric", Grows, { fid, ops }),
        layout!(fi_ops_domain, "struct fi_ops_domain", Grows, { size, av_open, cq_open, endpoint }),
        layout!(fi_ops_mr, "struct fi_ops_mr", Grows, { size, reg }),
        layout!(fid_domain, "struct fid_domain", Grows, { fid, ops, mr }),
        layout!(fid_mr, "struct fid_mr", Grows, { fid, mem_desc, key }),
        layout!(fi_av_attr, "struct fi_av_attr", Grows, {
            r#type = "type", rx_ctx_bits, count, ep_per_node, name, map_addr, flags,
        }),
        layout!(fi_ops_av, "struct fi_ops_av", Grows, { size, insert }),
        layout!(fid_av, "struct fid_av", Grows, { fid, ops }),
        layout!(fi_cq_attr, "struct fi_cq_attr", Whole, {
            size, flags, format, wait_obj, signaling_vector, wait_cond, wait_set,
        }),
        layout!(fi_cq_err_entry, "struct fi_cq_err_entry", Whole, {
            op_context, flags, len, buf, data, tag, olen, err, prov_errno, err_data, err_data_size,
        }),
        layout!(fi_ops_cq, "struct fi_ops_cq", Grows, { size, read, readfrom, readerr }),
        layout!(fid_cq, "struct fid_cq", Grows, { fid, ops }),
        layout!(fi_eq_attr, "struct fi_eq_attr", Whole, { size, flags, wait_obj, signaling_vector, wait_set }),
        layout!(fi_eq_err_entry, "struct fi_eq_err_entry", Whole, {
            fid, context, data, err, prov_errno, err_data, err_data_size,
        }),
        layout!(fi_ops_eq, "struct fi_ops_eq", Grows, { size, read, readerr }),
        layout!(fid_eq, "struct fid_eq", Grows, { fid, ops }),
        layout!(fi_ops_cm, "struct fi_ops_cm", Grows, { size, setname, getname }),
        layout!(fi_ops_msg, "struct fi_ops_msg", Grows, { size, recv, recvv, recvmsg, send }),
        layout!(fid_ep, "struct fid_ep", Grows, { fid, ops, cm, msg }),
        layout!(fi_cq_msg_entry, "struct fi_cq_msg_entry", Whole, { op_context, flags, len }),
    ]
}

fn constant_values() -> Vec<(&'static str, u64)> {
    constants![
        FI_MSG,
        FI_RECV,
        FI_SEND,
        FI_SOURCE,
        FI_CONTEXT,
        FI_CONTEXT2,
        FI_ORDER_SAS,
        FI_MR_LOCAL,
        FI_MR_VIRT_ADDR,
        FI_MR_ALLOCATED,
        FI_MR_PROV_KEY,
        FI_MR_ENDPOINT,
        FI_EP_RDM,
        FI_THREAD_DOMAIN,
        FI_RM_ENABLED,
        FI_CQ_FORMAT_MSG,
        FI_WAIT_NONE,
        FI_WAIT_FD,
        FI_GETWAIT,
        FI_ENABLE,
        FI_BUS_PCI,
        FI_ADDR_UNSPEC,
        FI_EAGAIN,
        FI_ENODATA,
        FI_ECONNABORTED,
        FI_ENOTCONN,
        FI_EHOSTUNREACH,
        FI_EAVAIL
    ]
}

#[test]
fn structs_and_constants_match_the_headers() {
    let claims = claims(structs(), constant_values());
    assert!(claims.len() > 250, "only {} checks: entries are missing from the lists", claims.len());
    assert_eq!(differences(&claims), Vec::<String>::new());
}
