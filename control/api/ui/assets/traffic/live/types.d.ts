// The lines of /v1/mesh/cluster/tap (proto/nomad-api/src/routes/tap.rs).

interface Call {
  TimeMs: number;
  Node: string;
  Protocol: string;
  Client: string;
  /** Empty if the client's address is not that of a service. */
  Caller: string;
  Service: string;
  Instance: string | null;
}

export interface TapRequest extends Call {
  Type: "request";
  /** Empty for a connection that was passed through. */
  Method: string;
  Host: string;
  Path: string;
  Route: string;
  Status: number;
  GrpcStatus: number | null;
  DurationMs: number;
  RequestBytes: number;
  ResponseBytes: number;
  Retries: number;
  Cause: string;
  TraceID: string;
}

export interface TapFlow extends Call {
  Type: "flow";
  Destination: string;
  /** Empty if the flow has reached an instance. */
  Reason: string;
}

export type TapEvent = TapRequest | TapFlow;

export type TapLine =
  | TapEvent
  | { Type: "notice"; Node: string; Message: string }
  | { Type: "skipped"; Count: number }
  | { Type: "heartbeat" };
