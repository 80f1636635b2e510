// The replies about a job's health (proto/nomad-api/src/replies/health.rs) and its deployments.

export interface Cause {
  Kind: string;
  Severity: "error" | "waiting" | "past";
  Message: string;
  Hint: string;
  Group: string;
  Task: string;
  Count: number;
  AllocID: string;
  NodeName: string;
  Time: number;
  HasLogs: boolean;
}

export interface Health {
  Causes: Cause[];
  OmittedCauses: number;
  Analyses: Analysis[];
}

export interface JobList {
  Statuses: Record<string, number | undefined>;
  Rows: JobRow[];
}

export interface JobRow {
  ID: string;
  Namespace: string;
  Status: string;
  Desired: number;
  Healthy: number;
  Cause: string;
}

export interface Sample {
  Requests: number;
  Errors: number;
  ErrorRate: number;
  LatencyMs: number | null;
}

/** Durations are nanoseconds, and rates are fractions. */
export interface Analysis {
  Group: string;
  Verdict: "observing" | "too_little_traffic" | "inconclusive" | "passed" | "failed";
  Message: string;
  Unit: "requests" | "connections";
  Observed: number;
  Window: number;
  MinRequests: number;
  LatencyPercentile: number;
  Canary: Sample;
  Stable: Sample;
  ErrorRateLimit: number;
  LatencyLimitMs: number | null;
}

export interface JobChange {
  Time: number;
  Action: string;
  Version: number;
  Author: { Label: string } | null;
}

export interface Deployment {
  Changes?: JobChange[];
  ID: string;
  Namespace: string;
  JobID: string;
  JobVersion: number;
  Status: string;
  StatusDescription: string;
  CreateIndex: number;
  CreateTime: number;
  TaskGroups: Record<string, GroupProgress>;
}

export interface GroupProgress {
  DesiredTotal: number;
  DesiredCanaries: number;
  PlacedAllocs: number;
  HealthyAllocs: number;
  UnhealthyAllocs: number;
  Promoted: boolean;
  AutoRevert: boolean;
}
