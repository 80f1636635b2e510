# Each instance reads its file at the start and at SIGHUP, and exits if the file is invalid.
job "limited" {
  disruption { max_unavailable = 1 }

  group "g" {
    count = 3

    # The check's interval is the longer one, so an old result could pass for a new one.
    update {
      max_parallel     = 3
      min_healthy_time = "1s"
    }

    service {
      name = "limited"
      check {
        name     = "ready"
        type     = "script"
        task     = "t"
        command  = "/bin/true"
        interval = "2s"
        timeout  = "10s"
      }
    }

    task "t" {
      driver = "exec"
      config {
        command = "/bin/sh"
        args    = ["-c", "load() { grep -q good /local/conf || exit 1; }; trap load HUP; load; while :; do sleep 0.2; done"]
      }
      template {
        destination   = "local/conf"
        data          = "{{ key \"conf\" }}"
        change_mode   = "signal"
        change_signal = "SIGHUP"
        splay         = "0s"
      }
      resources { memory = 32 }
    }
  }
}
