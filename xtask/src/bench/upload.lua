-- Makes wrk send a megabyte with each request.
wrk.method = "POST"
wrk.body = string.rep("x", 1000000)
