// The replies of /v1/mesh/traffic (common/domain/traffic/src/api.rs) and /v1/mesh/cluster/routes.

/** Rates are per second; counts are totals of the window. */
export interface Figures {
  Rate: number;
  ErrorRate: number;
  ErrorRatio: number;
  RequestRate: number;
  ConnectionRate: number;
  BytesInRate: number;
  BytesOutRate: number;
  P50Ms: number | null;
  P90Ms: number | null;
  P99Ms: number | null;
  Requests: number;
  Status4xx: number;
  Status5xx: number;
  Unavailable: number;
  Timeouts: number;
  Connections: number;
  ConnectionsFailed: number;
  Resets: number;
  Drops: number;
  Errors: number;
  Denied: number;
  WouldDeny: number;
  RefusedPlain: number;
  ForgedSource: number;
  WrongIdentity: number;
  ExpiredCertificate: number;
  UntrustedCertificate: number;
  Encryption: "mtls" | "same_node" | "plain" | "mixed" | null;
  Transports: ("mtls" | "same_node" | "plain" | "plain_udp")[];
}

/** The query parameters that select whose figures are meant. None: the cluster's. */
export interface Scope {
  namespace?: string;
  service?: string;
  caller?: string;
  route?: string;
  job?: string;
  alloc?: string;
  node?: string;
}

export interface Summary {
  Traffic: Figures;
  Usage: { CpuMHz: number; MemoryBytes: number } | null;
}

export type Column = (number | null)[];

export type ColumnName =
  | "Rate" | "ErrorRate" | "RequestRate" | "Status4xxRate" | "Status5xxRate" | "UnavailableRate" | "TimeoutRate"
  | "ConnectionRate" | "ConnectionFailureRate" | "ResetRate" | "DropRate" | "BytesInRate" | "BytesOutRate"
  | "P50Ms" | "P90Ms" | "P99Ms" | "CpuMHz" | "MemoryBytes";

export interface Series extends Record<ColumnName, Column> {
  StepSeconds: number;
  Times: number[];
  Deployments: DeploymentMark[];
}

export interface DeploymentMark {
  ID: string;
  Namespace: string;
  JobID: string;
  JobVersion: number;
  Status: string;
  Time: number;
}

export interface Peer {
  ID: string;
  Kind: "service" | "job" | "ingress" | "node" | "outside" | "region" | "other" | "hidden";
  Name: string;
  Namespace: string;
}

export interface MapNode extends Peer {
  Traffic: Figures;
}

export interface MapEdge {
  From: string;
  To: string;
  Sources: string[];
  Traffic: Figures;
}

export interface ServiceMap {
  Nodes: MapNode[];
  Edges: MapEdge[];
  Omitted: number;
}

export interface Top {
  Rows: { Namespace?: string; Service?: string; AllocID?: string; NodeID?: string; Traffic: Figures }[];
  Omitted: number;
}

export interface ClusterRoutes {
  Routes: Route[];
  Services: RoutedService[];
  Overrides: { Key: string; Line: number; Command: string }[];
  Problems: string[];
  LaggingNodes: { ID: string; Name: string; Seconds: number | null; Reason: string }[];
}

export interface Route {
  Kind: "http" | "passthrough" | "port" | "vip";
  Name: string;
  /** Its name in the traffic API. Empty for a virtual address. */
  Series: string;
  Namespace: string;
  Services: string[];
  Active: number;
  Instances: number;
  Cause: string;
  Overrides: string[];
  Redirects: { Service: string; Status: number; URL: string; Options: string }[];
  Traffic: Figures | null;
  Targets?: Target[];
  /** For an HTTP route, in a cluster with slots. */
  Way?: { Kernel: boolean; IsUnused: boolean; Reason: string; Slot: number | null };
}

export interface Target {
  Service: string;
  Address: string;
  AllocID: string;
  JobID: string;
  NodeID: string;
  Node: string;
  State: string;
  Reason: string;
  Canary: boolean;
  Weight: number;
  Share: number;
  Options: string;
  Overridden: boolean;
  Traffic: Figures | null;
}

export interface RoutedService {
  Name: string;
  Namespace: string;
  Jobs: string[];
  Active: number;
  Instances: number;
  Cause: string;
  Problems: string[];
  MeshMode: "off" | "permissive" | "strict";
  MeshAudit: boolean;
  Traffic: Figures | null;
  Callers: (Peer & { Cause: string; PlainCause: string })[];
}
