/** The id of the group that holds the keys of the etcd API. */
export const ETCD_GROUP = 2 ** 30;
