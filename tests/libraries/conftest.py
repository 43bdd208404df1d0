collect_ignore = ["shop"]  # an application that runs in processes of its own
